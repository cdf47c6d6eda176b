"""The answer to a command that does not exist: what the operator has probably meant."""

from __future__ import annotations

import difflib
from typing import Final

from repl.cli import outline
from repl.cli.verbs import SPELLINGS
from repl.messages.errors import UsageError

#: What other tools call a command, and our commands for it. These are only suggested, because the
#: command destroys data, takes other arguments, or is one of several. `SPELLINGS` has those that
#: simply run.
SYNONYMS: Final = {
    "remove del destroy rm": ("delete",),
    "new add make": ("create",),
    "cp copy duplicate": ("clone",),
    "mv": ("rename", "move"),
    "migrate relocate": ("move", "switch"),
    "show info inspect describe": ("status", "get"),
    "settings properties options": ("get", "set"),
    "edit modify update change limit": ("set",),
    "df du usage": ("list",),
    "stats iostat": ("top",),
    "log logs history": ("events",),
    "dump save": ("export",),
    "revert": ("snapshot rollback",),
    "scrub fsck": ("verify",),
    "map": ("attach",),
    "unmap": ("detach",),
    "primary": ("promote", "switch"),
    "secondary": ("demote",),
    "up": ("volume start",),
    "down": ("volume stop",),
    "adjust": ("config reload",),
    "evacuate cordon": ("node drain",),
    "uncordon": ("node resume",),
}
#: The same for two words, where the second one alone would mislead.
PHRASES: Final = {
    "config show": ("get", "config check"),
    "config get": ("get",),
    "config set": ("set",),
    "snapshot restore": ("snapshot rollback",),
    "snapshot clone": ("create",),
    "node add": ("cluster add",),
}
#: Two neighbouring letters that are swapped in a word of four letters still reach this.
_SIMILARITY_MIN: Final = 0.75


def no_such_command(group: str, word: str) -> UsageError:
    """Return the error for `replctl GROUP WORD`. `group` is "" at the top."""
    what = f"No such command {word!r}."
    if meant := _meant(group, word):
        forms = " or ".join(f"`replctl {each}`" for each in meant)
        return UsageError(what, f"you may mean {forms}", f"replctl {meant[0]} --help")
    if kind := outline.read()["topics"].get(word):
        return UsageError(what, f"{word} is a {kind}", f"replctl explain {word}")
    if not group:
        return UsageError(what, "no command has a similar name", "replctl --help")
    why = f"the commands of `replctl {group}` are {', '.join(outline.commands_in(group))}"
    return UsageError(what, why, f"replctl {group} --help")


def _meant(group: str, word: str) -> list[str]:
    """Return the commands that may be meant, the likeliest first."""
    word = word.lower()
    commands = outline.read()["commands"]
    if phrase := PHRASES.get(f"{group} {word}"):
        return list(phrase)
    synonyms = next((meant for words, meant in SYNONYMS.items() if word in words.split()), ())
    in_group = [f"{group} {each}".strip() for each in (word, *synonyms)]
    if found := [each for each in in_group if each and each in commands]:
        return found
    # Most commands at the top concern a volume, so `replctl volume WORD` may mean one of them.
    if group in ("", "volume"):
        nested = [each for each in commands if each.endswith(f" {word}") and not group]
        nested.sort(key=lambda each: not each.startswith("volume "))
        if found := [each for each in (word, *synonyms, *nested) if each and each in commands]:
            return found
    return _similar(group, word)


def _similar(group: str, word: str) -> list[str]:
    """Return the commands of a group that `word` abbreviates or misspells."""
    known = {each: f"{group} {each}".strip() for each in outline.commands_in(group)}
    for tried, meant in SPELLINGS.items():
        if " ".join(tried[:-1]) == group and len(tried[-1]) > 2:
            known[tried[-1]] = " ".join(meant)
    close = [each for each in known if len(word) > 1 and each.startswith(word)]
    close = close or difflib.get_close_matches(word, known, n=1, cutoff=_SIMILARITY_MIN)
    return list(dict.fromkeys(known[each] for each in close))
