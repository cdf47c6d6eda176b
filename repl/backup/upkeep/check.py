"""Find what a store has lost, and mark it so that the next backup stores it again."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from repl.backup.history import proof
from repl.backup.history.proof import SLICES, SUSPECTS_MAX
from repl.backup.store import names
from repl.backup.store.manifest import Manifest
from repl.backup.store.names import NameSet
from repl.backup.store.store import (
    BACKUPS,
    CHUNKS,
    CONDEMNED,
    DAMAGED,
    DRAFTS,
    Damaged,
    Progress,
    Store,
    no_progress,
)
from repl.messages.errors import ReplError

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
    #: The first damaged names.
    names: list[bytes] = dataclasses.field(default_factory=list)
    #: The ids of the backups that were checked, by their volume.
    volumes: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    #: The backups with a manifest or page that could not be read, so that their chunks were not.
    unread: set[str] = dataclasses.field(default_factory=set)
    #: The number of chunks in the largest image.
    chunks_max: int = 0


def check(store: Store, *, read_data: bool = False, progress: Progress = no_progress) -> Checked:
    """Read every manifest and page, and look for every chunk. The progress counts pages."""
    unreadable: list[Damaged] = []
    backups = list(store.manifests(unreadable.append))
    proofs = [proof.load(store, volume, 0) for volume in {each.volume for each in backups}]
    suspects = (bytes.fromhex(name) for each in proofs for name in each.suspects)
    work = _Check(store, range(SLICES if read_data else 0), suspects)
    for key in store.records(DRAFTS) + store.records(CONDEMNED):
        try:
            store.read(key)
        except Damaged as damage:
            unreadable.append(damage)
    if not read_data:
        # After the manifests, so that the listing has all their chunks.
        work.listed = NameSet(names.in_keys(store.backend.keys(CHUNKS)))
    return work.run(backups, unreadable, progress)


def check_some(
    store: Store, ids: Iterable[str], slices: Collection[int], suspects: Iterable[bytes]
) -> Checked:
    """Read the manifests and pages of some backups, and some of their chunks.

    Those are the chunks in `slices`, the marked ones and the `suspects`. No chunks are listed.
    """
    work, unreadable = _Check(store, slices, suspects), list[Damaged]()
    return work.run(list(store.manifests_of(ids, unreadable.append)), unreadable, no_progress)


class _Check:
    def __init__(
        self, store: Store, slices: Collection[int], suspects: Iterable[bytes] = ()
    ) -> None:
        self._store = store
        self._slices = slices
        self._result = Checked()
        self._marked = store.damaged()
        self._suspects = NameSet(suspects)
        #: The chunks that the store lists. Without it, those that are not read count as present.
        self.listed: NameSet | None = None
        #: The chunks that are judged.
        self._seen = NameSet()
        self._bad = NameSet()
        self._bad_pages: set[bytes] = set()
        #: By a page's name and the slice of its first chunk.
        self._is_page_whole: dict[tuple[bytes, int], bool] = {}

    def run(
        self, backups: list[Manifest], unreadable: list[Damaged], progress: Progress
    ) -> Checked:
        store, result = self._store, self._result
        for each in unreadable:
            self._count(each.key, each.problem)
            folder, _, backup_id = each.key.partition("/")
            result.damaged_backups += [backup_id] if folder == BACKUPS else []
        result.unread.update(result.damaged_backups)
        result.backups = len(backups) + len(result.damaged_backups)
        done, total = 0, sum(store.count_pages(backup.size_bytes) for backup in backups)
        for backup in backups:
            result.volumes.setdefault(backup.volume, []).append(backup.id)
            result.chunks_max = max(result.chunks_max, store.count_chunks(backup.size_bytes))
            is_whole = True
            for number in range(store.count_pages(backup.size_bytes)):
                is_whole &= self._check_page(backup, number)
                if not is_whole and backup.page(number) in self._bad_pages:
                    result.unread.add(backup.id)
                progress(done := done + 1, total)
            if not is_whole and not self._is_deleted(backup):
                result.damaged_backups.append(backup.id)
        result.damaged_backups.sort()
        return result

    def _is_deleted(self, backup: Manifest) -> bool:
        return self._store.is_gone(f"{BACKUPS}/{backup.id}")

    def _check_page(self, backup: Manifest, number: int) -> bool:
        page, first = backup.page(number), number * self._store.page_names % SLICES
        if page == names.ZEROES or (page, first) in self._is_page_whole:
            return self._is_page_whole.get((page, first), True)
        try:
            chunks = self._store.page(page)
        except Damaged as damage:
            chunks, found = [], {page: damage.problem}
            self._bad_pages.add(page)
        else:
            found = self._problems(chunks, first)
            if page in self._marked:
                self._mark(page, False)
        if any(found.values()) and self._is_deleted(backup):
            return True  # a prune has deleted the backup meanwhile
        self._seen.update(found)
        self._result.chunks += len(found)
        for name, problem in found.items():
            if problem and name not in self._bad:
                self._bad.update([name])
                self._result.names += [name][: SUSPECTS_MAX - len(self._result.names)]
                self._count(names.key_of(CHUNKS, name), problem)
            if bool(problem) != (name in self._marked):
                self._mark(name, bool(problem))
        is_whole = not any(name in self._bad for name in names.stored([page, *chunks]))
        self._is_page_whole[page, first] = is_whole
        return is_whole

    def _problems(self, chunks: list[bytes], first: int) -> dict[bytes, str]:
        """Return what is wrong with each chunk that is judged now, or ""."""
        due = {name for at, name in enumerate(chunks, first) if at % SLICES in self._slices}
        new = [name for name in names.stored(chunks) if name not in self._seen]
        wanted = [name for name in new if name in due or self._is_doubted(name)]
        found = {} if self.listed is None else dict.fromkeys(new, "")
        return found | dict(zip(wanted, self._store.map(self._problem, wanted), strict=True))

    def _is_doubted(self, name: bytes) -> bool:
        is_unlisted = self.listed is not None and name not in self.listed
        return is_unlisted or name in self._marked or name in self._suspects

    def _problem(self, name: bytes) -> str:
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


def record_check(store: Store, found: Checked, began_s: int, *, has_read: bool) -> None:
    """Let a check of the whole store count for each volume's schedule and prunes."""
    for volume, checked in found.volumes.items():
        ids = {*checked, *(each.id for each in store.index(volume))}
        damaged = [each for each in found.damaged_backups if each in ids]
        new = dataclasses.replace(
            proof.load(store, volume, began_s),
            checked_at_s=began_s,
            damaged=damaged,
            suspects=[name.hex() for name in found.names if damaged],
            through=max(checked),
        )
        if has_read and not ids & found.unread:
            new = new.after_reading(range(SLICES), began_s)
        proof.save(store, volume, new)
