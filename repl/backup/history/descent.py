"""The store's record of the backup that was restored onto a volume.

The volume's bookmark tells the same, but a replica that is built later lacks it. The record is
kept under the id of the volume's fork. Whatever may lose the restored data, such as a forced
promotion or the adoption of a blank disk, begins another fork and so inherits no record.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final

from repl.backup.store.manifest import ID_PATTERN, Manifest
from repl.backup.store.store import Store
from repl.messages.errors import ReplError
from repl.messages.fates import Fate

RESTORES: Final = "restores"
#: The backup that `restore --all` has finished with, or one that has replaced it since.
#: A salvaged one has a prefix.
_HELD: Final = "held"
#: The backup that any restore has last written whole.
_RESTORED: Final = "restored"
_ORIGIN: Final = "origin"


@dataclass(frozen=True, slots=True)
class Origin:
    """Whose data a restored backup has. It outlasts a prune. The field names are stored."""

    id: str
    volume_id: str
    root_line: str

    @classmethod
    def of(cls, backup: Manifest) -> Origin:
        return cls(backup.id, backup.volume_id, backup.root_line)


def _key(store: Store, line: str) -> str:
    return f"{RESTORES}/{store.tag(line)}"


def _set(store: Store, line: str, field: str, value: object) -> None:
    if not line:  # the record would count for every volume without an id
        return
    with contextlib.suppress(ReplError):  # a restore needs only the right to read
        note = store.note(_key(store, line))
        if note.get(field) != value:
            store.write_note(_key(store, line), note | {field: value})


def note_restored(store: Store, line: str, backup_id: str) -> None:
    """Record that the fork continues this backup, if the store takes that."""
    _set(store, line, _RESTORED, backup_id)
    with contextlib.suppress(ReplError):
        if held(store, line) is not None:  # that backup's data is replaced now
            note_held(store, line, backup_id)


def note_held(store: Store, line: str, held: str) -> None:
    """Record that `restore --all` has given the fork its data, if the store takes that."""
    _set(store, line, _HELD, held)


def note_origin(store: Store, line: str, backup: Manifest) -> None:
    """Record whose backup was last restored onto the fork, if the store takes that."""
    _set(store, line, _ORIGIN, asdict(Origin.of(backup)))


def origin_of(store: Store, backup_id: str, lines: Sequence[str]) -> Origin | None:
    """Return whose backup was restored onto one of these forks; None if the store cannot tell."""
    if (backup := next(store.manifests_of([backup_id]), None)) is not None:
        return Origin.of(backup)
    for line in lines:
        found = store.note(_key(store, line)).get(_ORIGIN)
        if isinstance(found, dict) and found.get("id") == backup_id:
            return Origin(*(str(found.get(each.name, "")) for each in fields(Origin)))
    return None


def held(store: Store, line: str) -> str | None:
    """Return what `note_held` has recorded."""
    found = store.note(_key(store, line)).get(_HELD)
    return found if isinstance(found, str) else None


def restored_ids(store: Store, line: str) -> list[str]:
    """Return the ids of the backups that the fork is recorded to continue."""
    note = store.note(_key(store, line))
    found = {str(note.get(field)) for field in (_HELD, _RESTORED)}
    return sorted(filter(ID_PATTERN.fullmatch, found))


def former_bearers(fates: Sequence[Fate], name: str) -> dict[str, list[str]]:
    """Return the running volumes that had this name before a rename or an undelete.

    The keys are their present names. The values are the ids that each has had, which are also
    those of its first forks.
    """
    by_id = {each.volume_id: each for each in fates}
    found = {}
    for fate in fates:
        if fate.is_deleted or fate.name == name:
            continue
        ids = [fate.volume_id]
        names: set[str] = set()
        while (known := by_id.get(ids[-1])) is not None:
            names.update((known.origin_name, *(each.name for each in known.former_names)))
            if known.origin_id in ("", *ids):
                break
            ids.append(known.origin_id)
        if name in names:
            found[fate.name] = ids
    return found
