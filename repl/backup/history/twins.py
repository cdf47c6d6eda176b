"""The mark of a fork into which two copies of one volume back up.

A clone of both nodes has the volume's id and its fork, so no manifest tells its backups from the
original's. Only the bookmarks do. Whoever notices stores the mark, which ends when an operator says
which copy is the real one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from repl.backup.store.manifest import ID_PATTERN, Manifest, time_of
from repl.backup.store.store import Store
from repl.messages.steps import Advice, Step

TWINS: Final = "twins"
#: With the id of a backup, it is the name of the snapshot that a backup reads.
SNAPSHOT_STEM: Final = "backup-"
#: Two copies may publish at the same time, so a look at the newest backup is not enough.
EXAMINED_MAX: Final = 3
#: After so many later backups, a replica may soon drop a bookmark.
LATER_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Replica:
    """What one replica knows of its past."""

    node: str
    line: str
    #: The counter of its generation.
    generation: int
    is_primary: bool
    is_in_sync: bool
    has_primary_peer: bool
    #: The snapshots' ids, by their names.
    bookmarks: Mapping[str, str]
    #: The ids of the backups that a secondary has disowned.
    suspects: Collection[str] = ()

    def disowns(self, backup: Manifest) -> bool:
        """Return whether another copy of the volume has made a backup.

        A missing bookmark alone does not show that, because the replica may have been away.
        """
        if not self._has_missed(backup):
            return False
        if backup.node == self.node or (self.is_primary and backup.id in self.suspects):
            return True
        # A primary has taken each snapshot of its generation.
        if self.is_primary and backup.position[:1] == [self.generation]:
            return True
        return self.is_in_sync and self.predates(backup)

    def predates(self, backup: Manifest) -> bool:
        """Return whether a backup is of a later generation."""
        return backup.position[:1] > [self.generation]

    def doubts(self, backup: Manifest) -> bool:
        """Return whether its primary may disown a backup. A secondary can fail to take a cut."""
        is_current = backup.position[:1] == [self.generation]
        return self.has_primary_peer and is_current and self._has_missed(backup)

    def _has_missed(self, backup: Manifest) -> bool:
        """Return whether it was there before a backup, and has not passed that instant.

        One that was rebuilt, or has lost its snapshots, has no earlier bookmark.
        """
        if backup.line != self.line or backup.snapshot_id in self.bookmarks.values():
            return False
        made_s = _time_of_snapshot(backup.snapshot_name)
        times_s = list(filter(None, map(_time_of_snapshot, self.bookmarks)))
        later = [each for each in times_s if each > made_s]
        return len(later) < min(len(times_s), LATER_MAX)


def _time_of_snapshot(name: str) -> int:
    """Return the time in the name of a backup's snapshot, or 0 for any other name."""
    rest = name.removeprefix(SNAPSHOT_STEM)
    return time_of(rest) if rest != name and ID_PATTERN.fullmatch(rest) else 0


def _key(store: Store, line: str) -> str:
    return f"{TWINS}/{store.tag(line)}"


def unexamined(store: Store, volume: str, line: str) -> list[Manifest]:
    """Return a fork's newest backups, unless it is marked or an operator has decided since."""
    note = store.note(_key(store, line))
    if note.get("backup"):
        return []
    ids = [each.id for each in store.index(volume) if each.line == store.tag(line)]
    later = [each for each in ids if each > str(note.get("overruled_by", ""))]
    return list(store.manifests_of(later[:EXAMINED_MAX]))


def suspects(store: Store, line: str) -> list[str]:
    return str(store.note(_key(store, line)).get("suspects", "")).split()


def suspect(store: Store, backups: list[Manifest]) -> None:
    """Leave it to the primary to disown these backups of one fork. Raises ReplError."""
    key = _key(store, backups[0].line)
    store.write_note(key, store.note(key) | {"suspects": " ".join(each.id for each in backups)})


def mark(store: Store, backup: Manifest) -> None:
    """Record that one of the copies has not made this backup. Raises ReplError."""
    store.write_note(_key(store, backup.line), {"backup": backup.id})


def is_marked(store: Store, line: str) -> bool:
    return bool(store.note(_key(store, line)).get("backup"))


def overrule(store: Store, line: str, backup_id: str) -> None:
    """End the mark, because an operator has made this backup of the real copy."""
    if is_marked(store, line):
        store.write_note(_key(store, line), {"overruled_by": backup_id})


def describe(volume: str) -> str:
    return f"two copies of {volume} back up into this store, as after a clone of both nodes"


def advice(store: Store, volume: str) -> Advice:
    return Advice(
        "stop the clone, or give it a store of its own",
        Step(
            "then, on the original",
            f"replctl backup create {volume} {store.backend.words} --overrule",
        ),
    )


def warning(store: Store, volume: str) -> str:
    return (
        f"{describe(volume)}, so `latest` is refused and none of its backups expires. Stop the "
        f"clone. Then, on the original:  replctl backup create {volume} {store.backend.words} "
        "--overrule"
    )
