"""Find the backup that a command means: by its id, as the latest, or as a standby's next."""

from __future__ import annotations

import time
from typing import Final

from repl.backup import lines
from repl.backup.manifest import Manifest
from repl.backup.store import Damaged, Store
from repl.messages.errors import NoSuchThing, Refused, UsageError

LATEST: Final = "latest"


def is_latest(text: str) -> bool:
    """Return whether an argument is `latest` or `VOL@latest`, and no id."""
    return text.rpartition("@")[2] == LATEST


def named(store: Store, text: str, volume: str | None = None) -> Manifest:
    """Return the backup that an id, `latest` or `VOL@latest` names. Raises ReplError.

    A plain `latest` means the store's only volume, or else `volume`.
    """
    if not is_latest(text):
        return store.manifest(text)
    if source := text.rpartition("@")[0]:
        return latest(store, source)
    known = volumes(store)
    if len(known) == 1 or volume in known:
        return latest(store, known[0] if len(known) == 1 else str(volume))
    if not known:
        raise no_backup(store, "any volume")
    why = f"the store has backups of {', '.join(known)}"
    raise UsageError("It is not clear which backup is meant.", why, f"write {known[0]}@{LATEST}")


def volumes(store: Store) -> list[str]:
    return sorted({each.volume for each in store.manifests(on_damage=lambda _: None)})


def latest(store: Store, volume: str, line: str = "", *, other_than: str | None = None) -> Manifest:
    """Return the newest backup of a volume, or of one of its lines. Raises ReplError.

    It is refused if two lines compete, or if a manifest that cannot be read may be that backup.
    other_than: a volume id whose backups do not count.
    """
    damages: list[Damaged] = []
    heads = [each[0] for each in lines.by_line(store.manifests(damages.append, volume))]
    tags = {store.tag(each.line) for each in heads}
    heads = [each for each in heads if each.volume_id != other_than]
    found = [each for each in heads if each.line == line] if line else lines.contenders(heads)
    if len(found) > 1:
        raise Refused(
            f"Two lines of {volume} compete, so none is the latest.",
            "\n".join(map(describe, found)),
            "name the backup that you mean by its id, or for `backup follow` with --line\n"
            f"if a line is no longer needed:  replctl backup prune {store.backend.words} "
            "--delete-line LINE",
            code="LINES_COMPETE",
        )
    known = {each.id for each in store.index(volume) if each.line in tags} if damages else set()
    for damage in damages:
        damaged_id = damage.key.partition("/")[2]
        # In another line, or in one that is not known, it may compete.
        if not found or damaged_id > found[0].id or not (line or damaged_id in known):
            raise damage
    if not found:
        raise no_backup(store, f"{volume} in the line {line}" if line else volume)
    return found[0]


def for_standby(store: Store, volume: str, line: str) -> tuple[Manifest | None, Manifest | None]:
    """Return the newest backup of a line, and the volume's newest if that is of another line.

    Raises Damaged for a newer manifest that cannot be read, because it may be either.
    """

    def refuse(damage: Damaged) -> None:
        raise damage

    rival = None
    for each in store.manifests(refuse, volume):
        if each.line == line:
            return each, rival
        rival = rival or each
    if rival is None:
        raise no_backup(store, volume)
    return None, rival


def describe(backup: Manifest) -> str:
    """Return a backup's line, and what else an operator needs to choose."""
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(backup.made_at_s))
    parent = f", begun from {backup.parent_line}," if backup.parent_line else ""
    return f"line {backup.line}{parent} has {backup.id}, taken {taken} on {backup.node}"


def no_backup(store: Store, of_what: str) -> NoSuchThing:
    return NoSuchThing(
        f"The store {store.location} has no backup of {of_what}.",
        "the name is mistyped, or its first backup is not published yet",
        f"replctl backup list {store.backend.words}",
        code="NO_SUCH_BACKUP",
    )
