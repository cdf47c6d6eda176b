"""Write one backup of an image into a store.

A backup takes no lock. It stores its manifest as a draft, which every later prune respects. Then it
looks for what earlier prunes have deleted or may still delete, and stores that again. It publishes
only a draft in which it has found nothing to mend.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol

from repl.backup import names
from repl.backup.manifest import Manifest, id_after, new_id
from repl.backup.names import ZEROES
from repl.backup.store import (
    BACKUPS,
    CHUNKS,
    DAMAGED,
    DRAFTS,
    Damaged,
    Progress,
    Store,
    no_progress,
)
from repl.vocabulary.errors import ReplError

DRAFTS_MAX: Final = 8
#: Finding the holes takes time for each extent of the whole image. So if no more than this share
#: of the chunks is wanted, they are read even if they are holes.
UNMAPPED_SHARE_MAX: Final = 1 / 64
#: Each is a start and a length.
Ranges = Iterable[tuple[int, int]]


class Source(Protocol):
    """An image that never changes. Only the caller's thread uses it."""

    def describe(self) -> Manifest:
        """Return the manifest of the new backup, without its pages. Its id is replaced."""
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly these bytes. Raises ReplError."""
        ...

    def data(self) -> Ranges:
        """Return the ranges that may hold other bytes than zeroes."""
        ...

    def changes_since(self, older: Manifest) -> Ranges | None:
        """Return the ranges that may differ from a backup, or None if that is not known."""
        ...


@dataclass(frozen=True, slots=True)
class Created:
    manifest: Manifest
    #: The id of the backup since which the changes were known.
    base: str | None
    #: The chunks that differ from the base although the source did not say so. Only with `full`.
    missed_chunks: int


def create(
    store: Store,
    source: Source,
    *,
    full: bool = False,
    rate_bytes_per_s: int | None = None,
    progress: Progress = no_progress,
    before_publishing: Callable[[], None] = lambda: None,
) -> Created:
    """Publish a backup. The rate limits what is read. Raises ReplError, and as the hook does."""
    return _Backup(store, source, rate_bytes_per_s, progress).run(full, before_publishing)


class _Backup:
    def __init__(
        self, store: Store, source: Source, rate_bytes_per_s: int | None, progress: Progress
    ) -> None:
        self._store = store
        self._source = source
        self._rate_bytes_per_s = rate_bytes_per_s
        self._progress = progress
        new, ids = source.describe(), (key.partition("/")[2] for key in store.records(BACKUPS))
        self._new = dataclasses.replace(new, id=id_after(ids, new.made_at_s))
        self._count = store.count_chunks(self._new.size_bytes)
        self._zeroes = bytes(store.chunk_bytes)
        #: A flag for each chunk that is not known to be a hole.
        self._data = bytearray(b"\1") * self._count
        self._condemned = store.condemned()
        #: Names whose object is missing or damaged, so that its presence proves nothing.
        self._broken = store.damaged()
        #: Those of them that this backup has stored again.
        self._mended: set[bytes] = set()
        self._read_bytes = self._stored_bytes = self._expected_bytes = self._missed_chunks = 0
        self._next_read_s = time.monotonic()

    def run(self, full: bool, before_publishing: Callable[[], None]) -> Created:
        store = self._store
        base, changed = self._find_base()
        wanted = bytearray(b"\1") * self._count if full else changed
        if wanted.count(1) > UNMAPPED_SHARE_MAX * self._count:
            self._data = store.flags(self._new.size_bytes, self._source.data())
        both = int.from_bytes(wanted) & int.from_bytes(self._data)
        self._expected_bytes = min(both.bit_count() * store.chunk_bytes, self._new.size_bytes)
        draft = self._build(base or self._new, wanted, changed)
        for _ in range(DRAFTS_MAX):
            key = f"{DRAFTS}/{new_id(draft.made_at_s)}"
            try:
                store.write(key, draft.encode())
                is_whole = self._is_whole(draft, base)
                store.backend.sync()
                before_publishing()
            except BaseException:
                self._discard(key)
                raise
            if is_whole:
                # If this fails, the manifest may still arrive. So the draft must stay then.
                store.write(f"{BACKUPS}/{draft.id}", draft.encode())
                store.backend.sync()
                self._discard(key)
                return Created(draft, base.id if base else None, self._missed_chunks)
            try:
                draft = self._build(draft, bytearray(self._count), wanted)
            finally:
                self._discard(key)
        raise ReplError(
            f"The backup of {draft.volume} is not published.",
            f"chunks went missing from the store {DRAFTS_MAX} times while it was written",
            f"after the prunes:  replctl backup create {draft.volume} {store.backend.words}",
            code="STORE_FAILED",
        )

    def _discard(self, draft_key: str) -> None:
        # A draft that stays only keeps chunks from deletion.
        with contextlib.suppress(ReplError):
            self._store.delete([draft_key])

    def _find_base(self) -> tuple[Manifest | None, bytearray]:
        """Return the newest backup whose changes are known, and a flag for each changed chunk."""
        size_bytes = self._new.size_bytes
        for older in self._store.manifests(on_damage=lambda _: None):
            if older.size_bytes > size_bytes:
                continue
            if (changes := self._source.changes_since(older)) is not None:
                grown = (older.size_bytes, size_bytes - older.size_bytes)
                return older, self._store.flags(size_bytes, [*changes, grown])
        return None, self._store.flags(size_bytes, [(0, size_bytes)])

    def _build(self, old: Manifest, wanted: bytearray, changed: bytearray) -> Manifest:
        """Store the wanted chunks and the unusable ones, and take the others from `old`."""
        numbers = range(self._store.count_pages(self._new.size_bytes))
        pages = b"".join(self._build_page(at, old.page(at), wanted, changed) for at in numbers)
        if self._mended:
            self._store.backend.sync()
            self._store.delete(names.key_of(DAMAGED, name) for name in self._mended)
            self._mended.clear()
        return dataclasses.replace(
            self._new, pages=pages, read_bytes=self._read_bytes, stored_bytes=self._stored_bytes
        )

    def _build_page(self, number: int, old: bytes, wanted: bytearray, changed: bytearray) -> bytes:
        store = self._store
        first = number * store.page_names
        end = min(first + store.page_names, self._count)
        if old == ZEROES and 1 not in self._data[first:end]:
            return ZEROES
        if 1 not in wanted[first:end] and not self._condemned and not self._broken:
            return old
        try:
            page = store.page(old)
            todo = [at for at in range(first, end) if wanted[at] or self._is_bad(page[at - first])]
            compares = True
        except Damaged:
            self._broken.update([old])
            page, todo, compares = store.page(ZEROES), list(range(first, end)), False
        results = store.map(self._put, self._read(at for at in todo if self._data[at]))
        for at in todo:
            name, stored_bytes = next(results) if self._data[at] else (ZEROES, 0)
            self._stored_bytes += stored_bytes
            differs = name[: names.DIGEST_BYTES] != page[at - first][: names.DIGEST_BYTES]
            self._missed_chunks += compares and differs and not changed[at]
            page[at - first] = name
        if not names.stored(page):
            return ZEROES
        name, stored_bytes = self._put(b"".join(page))
        self._stored_bytes += stored_bytes
        return name

    def _is_bad(self, name: bytes) -> bool:
        return name in self._condemned or name in self._broken

    def _read(self, numbers: Iterable[int]) -> Iterator[bytes]:
        chunk_bytes = self._store.chunk_bytes
        for number in numbers:
            length = min(chunk_bytes, self._new.size_bytes - number * chunk_bytes)
            if self._rate_bytes_per_s:
                time.sleep(max(self._next_read_s - time.monotonic(), 0))
                self._next_read_s = time.monotonic() + length / self._rate_bytes_per_s
            data = self._source.read(number * chunk_bytes, length)
            self._read_bytes += length
            self._progress(self._read_bytes, max(self._expected_bytes, self._read_bytes))
            yield data.ljust(chunk_bytes, b"\0")

    def _put(self, data: bytes) -> tuple[bytes, int]:
        """Store a chunk unless the store has it. Return its name and the bytes that were sent."""
        if data == self._zeroes:
            return ZEROES, 0
        copies = names.copies(self._store.keys.digest(data))
        name = next(each for each in copies if each not in self._condemned)
        key = names.key_of(CHUNKS, name)
        needs_mending = name in self._broken and name not in self._mended
        if not needs_mending and self._store.backend.has(key):
            return name, 0
        stored_bytes = self._store.write(key, data)
        if needs_mending:
            self._mended.add(name)
        return name, stored_bytes

    def _is_whole(self, draft: Manifest, base: Manifest | None) -> bool:
        """Return whether all that a stored draft names is there and safe from every prune.

        Otherwise `_condemned` and `_broken` have what is not. The order of the steps matters.
        """
        store = self._store
        self._condemned, self._broken = store.condemned(), store.damaged()
        if base is None or not store.has_backup(base.id):
            base = self._new
        numbers = range(store.count_pages(draft.size_bytes))
        fresh = [at for at in numbers if draft.page(at) not in (ZEROES, base.page(at))]
        if self._note_missing(draft.page(at) for at in fresh):
            return False
        if any(map(self._is_bad, draft.stored_pages())):
            return False
        # From here on, each prune can read the pages. One that could not has stored its list.
        self._condemned = store.condemned()
        if not store.has_backup(base.id):
            base = self._new
        is_whole = True
        for at in numbers:
            name = draft.page(at)
            if name == ZEROES or (name == base.page(at) and not (self._condemned or self._broken)):
                continue
            try:
                page = names.stored(store.page(name))
            except Damaged:
                self._broken.update([name])
                is_whole = False
                continue
            inherited = set(page) if name == base.page(at) else self._names_in(base.page(at))
            is_lacking = self._note_missing(each for each in page if each not in inherited)
            is_whole &= not is_lacking and not any(map(self._is_bad, page))
        return is_whole

    def _names_in(self, page: bytes) -> set[bytes]:
        try:
            return set(self._store.page(page))
        except Damaged:
            return set()

    def _note_missing(self, wanted: Iterable[bytes]) -> bool:
        """Add the names that the store lacks to `_broken`. Return whether there is one."""
        asked = list(wanted)
        found = self._store.map(self._store.backend.has, (names.key_of(CHUNKS, n) for n in asked))
        missing = [name for name, is_there in zip(asked, found, strict=True) if not is_there]
        self._broken.update(missing)
        return bool(missing)
