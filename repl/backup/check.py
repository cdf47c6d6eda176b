"""Find what a store has lost, and mark it so that the next backup stores it again."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Final

from repl.backup import names
from repl.backup.manifest import Manifest
from repl.backup.names import NameSet
from repl.backup.store import (
    CHUNKS,
    CONDEMNED,
    DAMAGED,
    DRAFTS,
    Damaged,
    Progress,
    Store,
    no_progress,
)
from repl.vocabulary.errors import ReplError

#: The most damaged objects that a result names.
EXAMPLES_MAX: Final = 20


@dataclass(slots=True)
class Checked:
    backups: int = 0
    chunks: int = 0
    damaged_objects: int = 0
    damaged_backups: list[str] = dataclasses.field(default_factory=list)
    #: The problem of each of the first damaged objects, by its key.
    examples: dict[str, str] = dataclasses.field(default_factory=dict)
    #: False if the store did not take a mark, for example because it is read-only.
    is_marked: bool = True


def check(store: Store, *, read_data: bool = False, progress: Progress = no_progress) -> Checked:
    """Read every manifest and page, and look for every chunk. The progress counts pages."""
    return _Check(store, read_data).run(progress)


class _Check:
    def __init__(self, store: Store, read_data: bool) -> None:
        self._store = store
        self._read_data = read_data
        self._result = Checked()
        self._marked = store.damaged()
        self._listed = NameSet()
        #: The chunks that are read or noted as damaged.
        self._seen = NameSet()
        self._bad = NameSet()
        self._is_page_whole: dict[bytes, bool] = {}

    def run(self, progress: Progress) -> Checked:
        store, result = self._store, self._result
        unreadable: list[Damaged] = []
        backups = list(store.manifests(unreadable.append))
        result.backups = len(backups) + len(unreadable)
        result.damaged_backups = [each.key.partition("/")[2] for each in unreadable]
        for key in store.records(DRAFTS) + store.records(CONDEMNED):
            try:
                store.read(key)
            except Damaged as damage:
                unreadable.append(damage)
        for each in unreadable:
            self._count(each.key, each.problem)
        if not self._read_data:
            # After the manifests, so that the listing has all their chunks.
            self._listed.update(names.in_keys(store.backend.keys(CHUNKS)))
        done, total = 0, sum(len(backup.stored_pages()) for backup in backups)
        for backup in backups:
            is_whole = True
            for page in backup.stored_pages():
                is_whole &= self._check_page(backup, page)
                progress(done := done + 1, total)
            if not is_whole and store.has_backup(backup.id):
                result.damaged_backups.append(backup.id)
        result.damaged_backups.sort()
        return result

    def _check_page(self, backup: Manifest, page: bytes) -> bool:
        if page in self._is_page_whole:
            return self._is_page_whole[page]
        try:
            chunks = names.stored(self._store.page(page))
        except Damaged as damage:
            chunks, found = [], {page: damage.problem}
        else:
            new = [name for name in chunks if name not in self._seen]
            found = dict(zip(new, self._store.map(self._problem, new), strict=True))
        if any(found.values()) and not self._store.has_backup(backup.id):
            return True  # a prune has deleted the backup meanwhile
        self._seen.update(found)
        self._result.chunks += len(found)
        for name, problem in found.items():
            if problem:
                self._bad.update([name])
                self._count(names.key_of(CHUNKS, name), problem)
            if bool(problem) != (name in self._marked):
                self._mark(name, bool(problem))
        self._is_page_whole[page] = not any(name in self._bad for name in (page, *chunks))
        return self._is_page_whole[page]

    def _problem(self, name: bytes) -> str:
        """Return what is wrong with a chunk, or ""."""
        if not self._read_data and name not in self._marked:
            return "" if name in self._listed else "missing"
        try:
            self._store.chunk(name)
        except Damaged as damage:
            return damage.problem
        return ""

    def _count(self, key: str, problem: str) -> None:
        self._result.damaged_objects += 1
        if len(self._result.examples) < EXAMPLES_MAX:
            self._result.examples[key] = problem

    def _mark(self, name: bytes, is_damaged: bool) -> None:
        key = names.key_of(DAMAGED, name)
        try:
            if not is_damaged:
                self._store.backend.delete(key)
            elif self._result.is_marked:
                self._store.backend.put(key, b"")
                self._store.backend.sync()
        except ReplError:
            self._result.is_marked &= not is_damaged
