"""The marks by which a store knows that a volume was deleted, or was brought back by an undelete.

A deletion and an undelete are separate objects, and neither removes the other. So it does not
matter in which order they arrive, or how many nodes store them. Each path tells the essential
fact, so a mark still counts if its content is damaged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from repl.backup.history import lines
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.messages.fates import Fate

DELETIONS: Final = "deletions"
UNDELETIONS: Final = "undeletions"
#: It sorts after the id of every backup.
_NOW: Final = "~"


@dataclass(frozen=True, slots=True)
class Successor:
    """A volume that an undelete has made. The name is empty if the mark is damaged."""

    tag: str
    name: str
    #: It has had that name after each backup up to this id. Release 0.5 does not record that.
    after: str = ""


@dataclass(frozen=True, slots=True)
class DeletionMarks:
    """The marks of one store. They know a volume by the tag of its id."""

    tag: Callable[[str], str]
    #: For each deleted volume, the id of its last backup. Empty if that is not known.
    deleted: Mapping[str, str]
    successors: Mapping[str, Sequence[Successor]]

    def including(self, fates: Iterable[Fate]) -> DeletionMarks:
        """Return the marks as if these fates had been recorded."""
        deleted = dict(self.deleted)
        successors = {origin: list(found) for origin, found in self.successors.items()}
        for each in fates:
            tag = self.tag(each.volume_id)
            if each.is_deleted:
                deleted[tag] = ""
            if each.origin_id:
                known = successors.setdefault(self.tag(each.origin_id), [])
                known.insert(0, Successor(tag, each.name, _NOW))
        return DeletionMarks(self.tag, deleted, successors)

    def has_undeleted(self, name: str) -> bool:
        """Return whether a volume that an undelete has made may run under this name."""
        made = (each for found in self.successors.values() for each in found)
        return any(each.name in (name, "") and each.tag not in self.deleted for each in made)

    def is_deleted(self, backup: Manifest) -> bool:
        """Return whether the volume was deleted, and has made no backup since."""
        last_id = self.deleted.get(self.tag(backup.volume_id))
        if last_id is None:
            return False
        return not last_id or backup.id <= last_id

    def heirs(self, volume_id: str) -> set[str]:
        """Return the tags of a volume, and of all that undeletes have made of it."""
        found: set[str] = set()
        new = {self.tag(volume_id)}
        while new:
            found |= new
            new = {each.tag for tag in new for each in self.successors.get(tag, ())} - found
        return found

    def users(self, backup: Manifest, backed_up: Collection[str]) -> list[Successor]:
        """Return the running volumes whose newest data is in this backup.

        That is its own volume, or else those that undeletes have made of it.
        backup: the newest of its fork.
        backed_up: the tags of the volumes that have a backup of their own.
        """
        own = Successor(self.tag(backup.volume_id), backup.volume)
        if not self.is_deleted(backup):
            return [own]
        found = []
        seen = set(backed_up)
        pending = [own]
        while pending:
            origin = pending.pop()
            for each in self.successors.get(origin.tag, ()):
                if each.tag in seen:
                    continue
                seen.add(each.tag)
                name = each.name or origin.name
                if each.tag in self.deleted:
                    pending.append(Successor(each.tag, name))
                else:
                    found.append(Successor(each.tag, name, each.after))
        return found


def load(store: Store) -> DeletionMarks:
    """Read all marks. Raises ReplError."""
    deleted = {}
    for key in store.backend.keys(DELETIONS):
        deleted[key.partition("/")[2]] = str(store.note(key).get("last_backup", ""))
    successors = defaultdict(list)
    for key in store.backend.keys(UNDELETIONS):
        origin, _, tag = key.partition("/")[2].partition(".")
        note = store.note(key)
        name = str(note.get("volume", ""))
        successors[origin].append(Successor(tag, name, str(note.get("after", ""))))
    return DeletionMarks(store.tag, deleted, dict(successors))


def record(store: Store, fates: Sequence[Fate]) -> None:
    """Store the marks that concern this store's backups, unless it has them. Raises ReplError."""
    if not fates:
        return
    names = {name for each in fates for name in (each.name, each.origin_name) if name}
    last_ids = _last_backups(store, names)
    undeleted = {key.rpartition(".")[2] for key in store.backend.keys(UNDELETIONS)}
    concerned = _with_successors(store.tag, {*last_ids, *undeleted}, fates)
    newest_id = max(last_ids.values(), default="")
    # The undeletes come first, so that an interruption leaves no running volume marked as deleted.
    for each in fates:
        origin = store.tag(each.origin_id)
        if each.origin_id and origin in concerned:
            key = f"{UNDELETIONS}/{origin}.{store.tag(each.volume_id)}"
            if not store.note(key):
                _write(store, key, {"volume": each.name, "after": newest_id})
    _rename_successors(store, fates, newest_id)
    for each in fates:
        tag = store.tag(each.volume_id)
        if each.is_deleted and tag in concerned:
            key = f"{DELETIONS}/{tag}"
            last_id = last_ids.get(tag, "")
            stored = store.note(key)
            if not stored or str(stored.get("last_backup", "")) < last_id:
                _write(store, key, {"volume": each.name, "last_backup": last_id})


def _rename_successors(store: Store, fates: Sequence[Fate], newest_id: str) -> None:
    """Give the mark of an undelete the present name of its volume. It never goes back."""
    renamed = {store.tag(each.volume_id): each for each in fates if each.former_names}
    if not renamed:
        return
    for key in list(store.backend.keys(UNDELETIONS)):
        fate = renamed.get(key.rpartition(".")[2])
        if fate is not None and store.note(key).get("renamed_s", 0) < fate.renamed_s:
            fields = {"volume": fate.name, "renamed_s": fate.renamed_s, "after": newest_id}
            _write(store, key, fields)


def _write(store: Store, key: str, fields: dict[str, Any]) -> None:
    store.write_note(key, fields)
    store.require_object(key)


def _last_backups(store: Store, names: Iterable[str]) -> dict[str, str]:
    """Return the id of the last backup of each volume with such a name, by the volume's tag."""
    store.reindex()
    wanted = set(map(store.tag, names))
    entries = [each for each in store.index() if each.volume in wanted]
    # A volume's first fork has the volume's id, so its entries count without a readable manifest.
    found = {each.line: each.id for each in reversed(entries)}
    for head in lines.indexed_heads(store, entries):
        tag = store.tag(head.volume_id)
        newest_id = next(each.id for each in entries if each.line == store.tag(head.line))
        found[tag] = max(found.get(tag, ""), newest_id)
    return found


def _with_successors(tag: Callable[[str], str], tags: set[str], fates: Sequence[Fate]) -> set[str]:
    """Add the tags of the volumes that undeletes have made of these, in any number of steps."""
    found = set(tags)
    origins = {tag(each.volume_id): tag(each.origin_id) for each in fates if each.origin_id}
    while new := {each for each, origin in origins.items() if origin in found} - found:
        found |= new
    return found
