"""Delete backups, and the chunks that no backup needs.

A prune takes no lock. It stores the list of the names that it will delete, and only then looks for
drafts and manifests. So either it sees a backup's draft, or that backup sees the list.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from repl.backup import names
from repl.backup.directory import UNFINISHED
from repl.backup.manifest import Manifest, new_id
from repl.backup.names import NameSet
from repl.backup.store import BACKUPS, CHUNKS, CONDEMNED, DAMAGED, DRAFTS, Damaged, Store
from repl.vocabulary.errors import Refused

#: The names on one list. A prune that is killed leaves one list behind.
LIST_NAMES: Final = 4096
#: The `strftime` format that is the same throughout each period.
PERIODS: Final = {
    "hourly": "%Y%m%d%H",
    "daily": "%Y%m%d",
    "weekly": "%G%V",
    "monthly": "%Y%m",
    "yearly": "%Y",
}


@dataclass(frozen=True, slots=True)
class Pruned:
    deleted_chunks: int
    #: The drafts and lists of other commands, which may be running or may have been killed.
    unfinished: int


def expired(backups: Iterable[Manifest], keep: Mapping[str, int]) -> list[str]:
    """Return the ids that no rule keeps. Each volume's newest backup always stays.

    `keep` has a count for "last" and any of `PERIODS`. A period's rule keeps the newest backup in
    each of that many periods, by UTC. Periods without a backup do not count, so no clock is read.
    The ids tell which backup is newer, because `made_at_s` may come from a wrong clock.
    """
    by_volume = defaultdict(list)
    for each in backups:
        by_volume[each.volume].append((each.id, each.made_at_s))
    unwanted: list[str] = []
    for made in by_volume.values():
        made.sort(reverse=True)
        kept = {backup_id for backup_id, _ in made[: max(keep.get("last", 0), 1)]}
        for period, form in PERIODS.items():
            newest: dict[str, str] = {}
            for backup_id, made_at_s in made:
                newest.setdefault(time.strftime(form, time.gmtime(made_at_s)), backup_id)
            kept.update(list(newest.values())[: keep.get(period, 0)])
        unwanted += (backup_id for backup_id, _ in made if backup_id not in kept)
    return sorted(unwanted)


def prune(store: Store, backup_ids: Iterable[str] = (), *, alone: bool = False) -> Pruned:
    """Delete these backups, and then every unused chunk. Raises ReplError.

    Nothing is deleted if it cannot be told what another backup needs.
    alone: the caller knows that nothing else writes to the store, so what others left is deleted.
    """
    unwanted = [f"{BACKUPS}/{each}" for each in backup_ids]
    needed = _Needed(store)
    needed.add_backups(set(store.records(BACKUPS)).difference(unwanted))
    store.delete(unwanted)
    if alone:
        store.delete([*_unfinished(store), *store.backend.keys(UNFINISHED)])
    needed.look()
    unused = (
        name for name in names.in_keys(store.backend.keys(CHUNKS)) if name not in needed.names
    )
    deleted_chunks = 0
    while batch := list(itertools.islice(unused, LIST_NAMES)):
        key = f"{CONDEMNED}/{new_id(int(time.time()))}"
        store.write(key, b"".join(batch))
        needed.look()
        # After a failure the list stays, because a request to delete may still be on its way.
        doomed = (names.key_of(CHUNKS, name) for name in batch if name not in needed.names)
        deleted_chunks += store.delete(doomed)
        store.delete([key])
    store.delete(
        names.key_of(DAMAGED, name)
        for name in names.in_keys(store.backend.keys(DAMAGED))
        if name not in needed.names and not store.backend.has(names.key_of(CHUNKS, name))
    )
    return Pruned(deleted_chunks, len(_unfinished(store)))


def _unfinished(store: Store) -> list[str]:
    return store.records(DRAFTS) + store.records(CONDEMNED)


class _Needed:
    """The names in each draft and manifest that has been seen."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.names = NameSet()
        self._read_pages = NameSet()
        self._read_backups: set[str] = set()

    def look(self) -> None:
        # The drafts come first, because a draft goes only when its manifest is there.
        for key in self._store.records(DRAFTS):
            # A draft's page may have been pruned. Its backup notices that, and writes another.
            self._add(key)
        self.add_backups(self._store.records(BACKUPS))
        # A manifest that a killed prune has deleted must not return after a power cut.
        self._store.backend.sync()

    def add_backups(self, keys: Iterable[str]) -> None:
        for key in sorted(set(keys) - self._read_backups):
            if (damage := self._add(key)) and self._store.backend.has(key):
                backup_id, location = key.partition("/")[2], self._store.location
                words = self._store.backend.words
                raise Refused(
                    f"The store {location} is not pruned: backup {backup_id} is damaged.",
                    f"{damage.why}, so it is not known which chunks that backup needs",
                    f"give it up:  replctl backup prune {words} --delete {backup_id}",
                    code="BACKUP_DAMAGED",
                )
            self._read_backups.add(key)

    def _add(self, key: str) -> Damaged | None:
        """Add what a manifest names. Return the damage of a page, if there is any."""
        if (manifest := self._store.manifest_at(key)) is None:
            return None
        pages = [name for name in manifest.stored_pages() if name not in self._read_pages]
        self.names.update(pages)
        damage = None
        for name, page in zip(pages, self._store.map(self._page, pages), strict=True):
            if isinstance(page, Damaged):
                damage = page
            else:
                self.names.update(names.stored(page))
                self._read_pages.update([name])
        return damage

    def _page(self, name: bytes) -> list[bytes] | Damaged:
        try:
            return self._store.page(name)
        except Damaged as damage:
            return damage
