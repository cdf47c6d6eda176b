"""The digest file of a replica: one table for each extent (docs/internals/verify.md).

The core decides which digests are valid. This module stores them, and compares data with them. A
table that is missing, unreadable or damaged holds no digest, so the file can never accuse a block
by its own damage. All functions but `expected_if_cached` may block, and may run in any thread.
"""

from __future__ import annotations

import errno
import os
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache

from xxhash import xxh3_64_digest, xxh3_128_digest

from nbdserver.linux.shortage import is_shortage, retrying
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import (
    EXTENT_BLOCKS,
    EXTENT_BYTES,
    EXTENT_SHIFT,
    LOSS_MARK,
    STORED_BYTES,
    Cover,
    mask_of,
    spans_of,
)
from repl.core.model.differences import BLOCK_BYTES, Span, blocks_of
from repl.core.model.read_check import Mismatches
from repl.core.model.verify_jobs import DigestEntry, StoreDigests
from repl.disk.delta.files import DiskFolder, File, Folder
from repl.disk.replica.uncached import digest_of, digest_of_zeroes

FORMAT_VERSION = 1
DIRECTORY = "digests"
#: No digests are stored while the file system has less room, because other files matter more.
FREE_BYTES_MIN = 16 << 20
#: The serial of a file that `copy_tables` has made.
FIRST_SERIAL = 1
#: The tables that one step of such a copy reads. Readers of the source wait for it.
_COPY_TABLES = 64

_MAGIC = b"REPLDGST"
_HEADER = struct.Struct("<8sIxxxxQQ")  # magic, version, id, serial; a checksum follows
_CHECKSUM_BYTES = _WHOLE_BYTES = 8
_MASK_BYTES = EXTENT_BLOCKS // 8
_DIGESTS_BYTES = EXTENT_BLOCKS * STORED_BYTES
_ALL_BLOCKS = (1 << EXTENT_BLOCKS) - 1
_NO_WHOLE = bytes(_WHOLE_BYTES)
_NO_WAIT = getattr(os, "RWF_NOWAIT", 0)
TABLES_OFFSET = 4096
TABLE_BYTES = _DIGESTS_BYTES + _MASK_BYTES + _WHOLE_BYTES + _CHECKSUM_BYTES

Data = bytes | bytearray | memoryview


def stored_digests_of(data: Data) -> bytes:
    """Return the stored form of the digest of each block."""
    view = memoryview(data)
    blocks = range(0, len(view), BLOCK_BYTES)
    return b"".join([xxh3_128_digest(view[at : at + BLOCK_BYTES])[:STORED_BYTES] for at in blocks])


@lru_cache(maxsize=8)
def stored_digests_of_zeroes(length: int) -> bytes:
    """Return `stored_digests_of` a hole."""
    return stored_digests_of(bytes(length))


@dataclass(slots=True)
class _Table:
    digests: bytearray
    #: Bit n is set if the table has a digest for block n.
    present: int = 0
    #: The beginning of the digest of the whole extent that has these blocks, or `_NO_WHOLE`.
    whole: bytes = _NO_WHOLE


@dataclass(frozen=True, slots=True)
class Expected:
    """The stored digests of a range."""

    offset: int
    length: int
    digests: bytes
    #: Bit n is set if block n is covered and has a digest.
    valid: int
    #: By the offset of an extent: the beginning of a digest that matches all of its table.
    wholes: dict[int, bytes]

    def contradicted(self, offset: int, length: int, digest: bytes, of: Callable[[], bytes]) -> int:
        """Return the mask of the blocks of a part that differ from their stored digests.

        `digest` is that of the whole part. `of` returns the stored form of its blocks' digests, and
        is called only if needed. Bit 0 is the part's first block.
        """
        first, blocks = (offset - self.offset) // BLOCK_BYTES, -(-length // BLOCK_BYTES)
        valid = self.valid >> first & (1 << blocks) - 1
        if not valid or self.wholes.get(offset) == digest[:_WHOLE_BYTES]:
            return 0
        found, stored = of(), self.digests[first * STORED_BYTES : (first + blocks) * STORED_BYTES]
        if found == stored:
            return 0
        return valid & sum(
            (found[at : at + STORED_BYTES] != stored[at : at + STORED_BYTES]) << block
            for block, at in enumerate(range(0, len(stored), STORED_BYTES))
        )

    def damaged(self, data: Data) -> list[Span]:
        """Return the blocks of the range's content that differ from their stored digests."""
        offset, length = self.offset, self.length
        assert len(data) == length
        digest = digest_of(data) if length == EXTENT_BYTES else b""
        mask = self.contradicted(offset, length, digest, lambda: stored_digests_of(data))
        return spans_of(offset, length, mask)

    def mismatches(self, data: Data) -> Mismatches:
        """Like `damaged`, with the digest that each of those blocks has."""
        view = memoryview(data)
        return {
            at: stored_digests_of(view[at - self.offset :][:BLOCK_BYTES])
            for at in sorted(blocks_of(self.damaged(data)))
        }


class DigestFile:
    """The file `name` in a folder. `has_room` tells whether it may grow."""

    def __init__(
        self, folder: Folder, name: str, has_room: Callable[[], bool] = lambda: True
    ) -> None:
        self._folder, self._name, self._has_room = folder, name, has_room
        #: Keeps a reader from a table that is half written. No sync runs under it.
        self._lock = threading.Lock()
        self._file: File | None = None
        self._id = 0

    @property
    def file(self) -> File | None:
        """The open file. A `store` with a new id replaces it, and its last reference closes it."""
        return self._file

    def open(self, digests_id: int, serial: int) -> bool:
        """Return whether the file has this id and serial. Remove it if not.

        A crash can leave it one batch ahead. A file that is further ahead may describe later data.
        Raises a shortage that lasts.
        """
        try:
            file = retrying(self._folder.open, self._name, is_brief=True)
            raw = retrying(file.read, 0, _HEADER.size + _CHECKSUM_BYTES, is_brief=True)
            its_serial = _HEADER.unpack_from(raw)[3] if len(raw) > _HEADER.size else 0
            if 0 < serial <= its_serial <= serial + 1 and raw == _header(digests_id, its_serial):
                self._file, self._id = file, digests_id
                return True
            self._folder.remove(self._name)
        except OSError as error:
            if serial and is_shortage(error):
                raise
        return not serial

    def expected(self, cover: Cover) -> Expected:
        """Return the digests of the covered blocks of a range."""
        return self._expected(cover, self._read)

    def expected_if_cached(self, cover: Cover) -> Expected | None:
        """Like `expected`, but never blocks. None unless the page cache has the tables intact."""
        try:
            return self._expected(cover, self._read_cached)
        except OSError:
            return None

    def confirms(self, cover: Cover, data: Data) -> bool:
        """Return True if `data` is all of a range in one extent, and equals the stored digests.

        This is much quicker than `expected`. False is no evidence of damage.
        """
        if len(data) != cover.length:
            return False
        if cover.condemned:
            return False  # the table may have the digest of its older content
        found = stored_digests_of(data)
        if not cover.tabled:
            return found == stored_digests_of_zeroes(cover.length)
        try:
            raw = self._read_raw(cover.offset >> EXTENT_SHIFT)
        except OSError:
            return False
        # The table's checksum does not matter here, because a damaged table accuses no block.
        return raw.startswith(found, cover.offset % EXTENT_BYTES // BLOCK_BYTES * STORED_BYTES)

    def _expected(self, cover: Cover, read: Callable[[int, int], _Table]) -> Expected:
        digests, present, wholes = bytearray(), 0, {}
        for extent, start, length in _by_extent(cover.offset, cover.length):
            first, blocks = start % EXTENT_BYTES // BLOCK_BYTES, -(-length // BLOCK_BYTES)
            if extent in cover.tabled:
                table = read(cover.digests_id, extent)
                part = bytes(table.digests[first * STORED_BYTES : (first + blocks) * STORED_BYTES])
                has, whole = table.present >> first, table.whole
            else:
                part, has = stored_digests_of_zeroes(length), _ALL_BLOCKS
                whole = digest_of_zeroes(EXTENT_BYTES)[:_WHOLE_BYTES]
            present |= (has & (1 << blocks) - 1) << len(digests) // STORED_BYTES
            digests += part
            if not first and whole != _NO_WHOLE:
                wholes[start] = whole
        valid = present & cover.covered
        if cover.condemned:
            condemned = spans_within(cover.condemned, cover.offset, cover.length)
            marked = mask_of(cover.offset, condemned) & ~valid
            for offset in blocks_of(spans_of(cover.offset, cover.length, marked)):
                at = (offset - cover.offset) // BLOCK_BYTES * STORED_BYTES
                digests[at : at + STORED_BYTES] = LOSS_MARK
            valid |= marked
            wholes = {}
        return Expected(cover.offset, cover.length, bytes(digests), valid, wholes)

    def _read(self, digests_id: int, extent: int) -> _Table:
        try:
            raw = retrying(self._read_raw, extent)
        except OSError:
            raw = b""
        return _table_of(raw, digests_id, extent) or _Table(bytearray(_DIGESTS_BYTES))

    def _read_cached(self, digests_id: int, extent: int) -> _Table:
        """Raises OSError. Without the lock, a table may be half written."""
        file = self._file  # it keeps the descriptor open
        descriptor = None if file is None else file.fileno()
        raw = bytearray(TABLE_BYTES)
        if descriptor is not None and _NO_WAIT:
            os.preadv(descriptor, [raw], _offset_of(extent), _NO_WAIT)
        if (table := _table_of(bytes(raw), digests_id, extent)) is None:
            raise OSError(errno.EAGAIN, "the table is not at hand")
        return table

    def _read_raw(self, extent: int, count: int = 1) -> bytes:
        with self._lock:
            return self._file.read(_offset_of(extent), count * TABLE_BYTES) if self._file else b""

    def copy_tables(
        self, source: DigestFile, source_id: int, runs: Iterable[tuple[int, int]], digests_id: int
    ) -> None:
        """Make this a durable file with a new id and some tables of another. Raises OSError.

        `runs` has the first and the end of each run of extents. A damaged table stays unusable.
        """
        if not self._has_room():
            raise OSError(errno.ENOSPC, "state_dir is nearly full")
        file = self._folder.create(self._name)
        for start, end in runs:
            for first in range(start, end, _COPY_TABLES):
                raw = source._read_raw(first, min(_COPY_TABLES, end - first))
                tables = [
                    _resealed(raw[at : at + TABLE_BYTES], source_id, digests_id, extent)
                    for extent, at in enumerate(range(0, len(raw), TABLE_BYTES), first)
                ]
                file.write([b"".join(tables)], _offset_of(first))
        file.write([_header(digests_id, FIRST_SERIAL)], 0)
        file.sync()
        self._folder.sync()

    def store(self, job: StoreDigests) -> None:
        """Write the digests of a job durably. One call at a time. Raises OSError."""
        has_room = self._has_room()  # this also makes the directory
        if not (has_room or job.proves_loss):
            raise OSError(errno.ENOSPC, "state_dir is nearly full")
        file = self._file if self._id == job.digests_id else None
        if file is None:
            file = self._folder.create(self._name)
            self._folder.sync()
            self._file, self._id = file, job.digests_id
        tables = {extent: self._before(cover) for extent, cover in job.extents.items()}
        for entry in job.entries:
            _enter(entry, tables)
        for extent, table in tables.items():
            body = bytes(table.digests) + table.present.to_bytes(_MASK_BYTES, "little")
            sealed = _sealed(body + table.whole, job.digests_id, extent)
            with self._lock:
                file.write([sealed], _offset_of(extent))
        file.write([_header(job.digests_id, job.serial)], 0)
        file.sync()

    def _before(self, cover: Cover) -> _Table:
        """Return an extent's table with only its valid digests."""
        expected = self.expected(cover)
        return _Table(bytearray(expected.digests.ljust(_DIGESTS_BYTES, b"\0")), expected.valid)


def digests_path(state_dir: str, volume: str) -> str:
    """Return the path of a volume's digest file."""
    return os.path.join(state_dir, DIRECTORY, volume)


def in_state_dir(state_dir: str, volume: str) -> DigestFile:
    """Return the digest file of a volume. Its directory is made when it is first needed."""
    path = os.path.join(state_dir, DIRECTORY)

    def has_room() -> bool:
        if not os.path.isdir(path):
            os.makedirs(path, 0o700, exist_ok=True)
            DiskFolder(state_dir).sync()
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize >= FREE_BYTES_MIN

    return DigestFile(DiskFolder(path), volume, has_room)


def _table_of(raw: bytes, digests_id: int, extent: int) -> _Table | None:
    """Return None for a table that is missing or damaged."""
    body = raw[:-_CHECKSUM_BYTES]
    if len(raw) < TABLE_BYTES or raw != _sealed(body, digests_id, extent):
        return None
    present = int.from_bytes(body[_DIGESTS_BYTES:-_WHOLE_BYTES], "little")
    return _Table(bytearray(body[:_DIGESTS_BYTES]), present, body[-_WHOLE_BYTES:])


def _enter(entry: DigestEntry, tables: dict[int, _Table]) -> None:
    offer = entry.offer
    digests = offer.digests or stored_digests_of_zeroes(offer.length)
    for span in entry.spans:
        for extent, start, length in _by_extent(*span):
            if (table := tables.get(extent)) is None:
                continue
            first, blocks = start % EXTENT_BYTES // BLOCK_BYTES, -(-length // BLOCK_BYTES)
            at, size = (start - offer.offset) // BLOCK_BYTES * STORED_BYTES, blocks * STORED_BYTES
            to = first * STORED_BYTES
            table.digests[to : to + size] = digests[at : at + size]
            table.present |= (1 << blocks) - 1 << first
            is_whole = offer.digest and offer.length == EXTENT_BYTES and table.digests == digests
            is_whole = is_whole and offer.offset == extent << EXTENT_SHIFT
            table.whole = offer.digest[:_WHOLE_BYTES] if is_whole else _NO_WHOLE


def _by_extent(offset: int, length: int) -> Iterator[tuple[int, int, int]]:
    """Yield (extent, offset, length) for the part of a range in each extent."""
    end = offset + length
    while offset < end:
        extent = offset >> EXTENT_SHIFT
        stop = min(end, extent + 1 << EXTENT_SHIFT)
        yield extent, offset, stop - offset
        offset = stop


def _offset_of(extent: int) -> int:
    return TABLES_OFFSET + extent * TABLE_BYTES


def _sealed(body: bytes, digests_id: int, extent: int) -> bytes:
    """Append a checksum that holds only in this place of this file."""
    return body + xxh3_64_digest(struct.pack("<QQ", digests_id, extent) + body)


def _resealed(raw: bytes, old_id: int, new_id: int, extent: int) -> bytes:
    """Return a table for the file with another id, or zeroes if it is damaged."""
    body = raw[:-_CHECKSUM_BYTES]
    if len(raw) < TABLE_BYTES or raw != _sealed(body, old_id, extent):
        return bytes(TABLE_BYTES)
    return _sealed(body, new_id, extent)


def _header(digests_id: int, serial: int) -> bytes:
    body = _HEADER.pack(_MAGIC, FORMAT_VERSION, digests_id, serial)
    return body + xxh3_64_digest(body)
