"""Numbers with their nouns and verbs, in the singular or the plural."""

from __future__ import annotations


def counted(count: int, singular: str, plural: str = "") -> str:
    """Return "1 volume" or "2 volumes". With a verb, give both: "volume is", "volumes are"."""
    if count == 1:
        return f"1 {singular}"
    return f"{count} {plural or singular + 's'}"


def share_of_volumes(count: int, total: int, singular_verb: str, plural_verb: str) -> str:
    """Return "1 of 3 volumes has" or "2 of 3 volumes have". Of only one: "1 volume has"."""
    verb = singular_verb if count == 1 else plural_verb
    if total == 1:
        return f"1 volume {verb}"
    return f"{count} of {total} volumes {verb}"
