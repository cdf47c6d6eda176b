"""Delete backups, and the chunks that no backup needs.

A prune takes no lock. It stores the list of the names that it will delete, and only then looks for
drafts and manifests. So either it sees a backup's draft, or that backup sees the list.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from repl.backup.store import names
from repl.backup.store.directory import UNFINISHED
from repl.backup.store.manifest import new_id
from repl.backup.store.names import NameSet
from repl.backup.store.store import BACKUPS, CHUNKS, CONDEMNED, DAMAGED, DRAFTS, Damaged, Store
from repl.messages.errors import Refused, ReplError

#: The names on one list. A prune that is killed leaves one list behind.
LIST_NAMES: Final = 4096
#: So many chunks are deleted at a time while the store has no room for a list.
UNLISTED_CHUNKS: Final = 16


@dataclass(frozen=True, slots=True)
class Pruned:
    deleted_chunks: int
    #: The drafts and lists of other commands, which may be running or may have been killed.
    unfinished: int


def prune(store: Store, backup_ids: Iterable[str] = (), *, alone: bool = False) -> Pruned:
    """Delete these backups, and then every unused chunk. Raises ReplError.

    Nothing is deleted if it cannot be told what another backup needs.
    alone: the caller knows that nothing else writes to the store, so what others left is deleted.
    """
    unwanted = set(backup_ids)
    needed = _needed_by_others(store, unwanted)
    store.delete_backups(unwanted)
    if alone:
        store.delete([*_unfinished(store), *store.backend.keys(UNFINISHED)])
    needed.look()
    unused = (
        name for name in names.in_keys(store.backend.keys(CHUNKS)) if name not in needed.names
    )
    deleted_chunks = 0
    while batch := list(itertools.islice(unused, LIST_NAMES)):
        deleted_chunks += _delete(store, needed, batch)
    store.delete(
        names.key_of(DAMAGED, name)
        for name in names.in_keys(store.backend.keys(DAMAGED))
        if name not in needed.names and not store.backend.has(names.key_of(CHUNKS, name))
    )
    return Pruned(deleted_chunks, len(_unfinished(store)))


def require_prunable(store: Store, backup_ids: Iterable[str]) -> None:
    """Raise the refusal that `prune` would give before it deletes a backup. Change nothing."""
    _needed_by_others(store, set(backup_ids))


def _needed_by_others(store: Store, unwanted: set[str]) -> _Needed:
    needed = _Needed(store, unwanted)
    needed.add_backups(f"{BACKUPS}/{each}" for each in store.backup_ids() if each not in unwanted)
    return needed


def _delete(store: Store, needed: _Needed, batch: list[bytes]) -> int:
    """Delete those of these chunks that are still unused, and return their number."""
    key, count = f"{CONDEMNED}/{new_id(int(time.time()))}", 0
    while batch:
        try:
            store.write(key, b"".join(batch))
            break
        except ReplError as error:
            if error.code != "STORE_FULL":
                raise
        count += _delete_unlisted(store, needed, batch[:UNLISTED_CHUNKS])
        del batch[:UNLISTED_CHUNKS]
    try:
        needed.look()
    except ReplError:
        store.delete([key])
        raise
    # After a failure the list stays, because a request to delete may still be on its way.
    count += store.delete(names.key_of(CHUNKS, name) for name in batch if name not in needed.names)
    store.delete([key])
    return count


def _delete_unlisted(store: Store, needed: _Needed, few: list[bytes]) -> int:
    """Make room for a list. Put the chunks back if a backup has stored a draft meanwhile."""
    needed.look()
    keys = [names.key_of(CHUNKS, name) for name in few if name not in needed.names]
    held, seen, is_final = list(store.map(store.backend.get, keys)), needed.seen.copy(), False
    try:
        store.delete(keys)
        with contextlib.suppress(Refused):  # a new backup may lack one of these very pages
            needed.look()
            is_final = needed.seen == seen
    finally:
        for key, sealed in () if is_final else zip(keys, held, strict=True):
            if sealed is not None:
                store.backend.put(key, sealed)
        store.backend.sync()
    return len(keys) if is_final else 0


def _unfinished(store: Store) -> list[str]:
    return store.records(DRAFTS) + store.records(CONDEMNED)


class _Needed:
    """The names in each draft and manifest that has been seen."""

    def __init__(self, store: Store, unwanted: set[str]) -> None:
        self._store = store
        self._unwanted = unwanted
        self.names = NameSet()
        self._read_pages = NameSet()
        #: The keys of the drafts that were listed, and of the manifests that were read whole.
        self.seen: set[str] = set()

    def look(self) -> None:
        """Raise ReplError unless all that is listed has been read, or is surely gone."""
        # The drafts come first, because a draft goes only when its manifest is there.
        for key in self._store.records(DRAFTS):
            self.seen.add(key)
            # A draft's page may have been pruned. Its backup notices that, and writes another.
            for damage in self._add(key) or ():
                if damage.problem != "missing":
                    raise Damaged(self._store.backend, key, f"incomplete: {damage.why}")
        self.add_backups(self._store.records(BACKUPS))
        # An unmounted store would have shown neither.
        self._store.require_reachable()
        # A manifest that a killed prune has deleted must not return after a power cut.
        self._store.backend.sync()

    def add_backups(self, keys: Iterable[str]) -> None:
        blocking: dict[str, Damaged] = {}
        for key in sorted(set(keys) - self.seen):
            try:
                damages = self._add(key)
            except Damaged as damage:
                damages = [damage]
            if damages and not self._store.is_gone(key):
                blocking[key.partition("/")[2]] = damages[0]
            elif damages == []:
                self.seen.add(key)
        if blocking:
            # All in one command, because each of them would keep the others from going.
            ids = [*filter(self._is_unreadable, sorted(self._unwanted)), *blocking]
            options = " ".join(f"--delete {each}" for each in ids)
            (first, cause), *_ = blocking.items()
            raise Refused(
                f"The store {self._store.location} is not pruned: backup {first} is damaged.",
                f"{cause.why}, so it is not known which chunks that backup needs",
                "back its volume up, which may heal it. If it stays damaged, give it up:  "
                f"replctl backup prune {self._store.backend.words} {options}",
                code="BACKUP_DAMAGED",
            )

    def _is_unreadable(self, backup_id: str) -> bool:
        try:
            return bool(self._add(f"{BACKUPS}/{backup_id}"))
        except Damaged:
            return True

    def _add(self, key: str) -> list[Damaged] | None:
        """Add what a manifest names. Return the damage of its pages, or None if it is gone."""
        if (manifest := self._store.manifest_at(key)) is None:
            return None
        pages = [name for name in manifest.stored_pages() if name not in self._read_pages]
        self.names.update(pages)
        damages = []
        for name, page in zip(pages, self._store.map(self._page, pages), strict=True):
            if isinstance(page, Damaged):
                damages.append(page)
            else:
                self.names.update(names.stored(page))
                self._read_pages.update([name])
        return damages

    def _page(self, name: bytes) -> list[bytes] | Damaged:
        try:
            return self._store.page(name)
        except Damaged as damage:
            return damage


def warning_of_0_3(store: Store) -> str:
    return (
        "a prune by release 0.3 ignores forks, and can delete a fork's last backup. Once no node "
        f"runs 0.3, lock it out:  replctl backup upgrade {store.backend.words}"
    )
