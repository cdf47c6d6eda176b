"""Reading a discarded version from outside the worker, while the volume is in use.

The rule is that of `repl/disk/delta/chain.py`. The reader looks at the backing first, and at the
mark and the file's name afterwards. The worker moves the mark, or renames the file, before it
changes a block. So newer data is always noticed, without a lock, and the reader never writes.
"""

from __future__ import annotations

import errno
import heapq
import mmap
import os
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Final

from nbdserver.linux.holes import next_data
from repl.disk.delta import chain
from repl.disk.delta.delta import Delta
from repl.disk.delta.files import DiskFile
from repl.disk.delta.format import BLOCK_BYTES, Damaged
from repl.disk.undo.file import CHECKPOINT_BYTES, Header, Mark, OldBlocks, damaged_ranges
from repl.system.images import Image, Piece

#: A sector that the worker is just writing can look damaged. It is read again after these pauses.
RETRY_PAUSES_S: Final = (0.01, 0.1)
PIECE_BYTES: Final = 4 << 20


class VersionGone(OSError):
    """The version was deleted or has become partial since it was opened."""


class NotSaved(OSError):
    """A partial version does not have this range."""


class Version(Image):
    """One discarded version. Every method blocks, raises OSError, and may run in any thread."""

    def __init__(self, path: str, backing: str | None) -> None:
        """Open the undo file at `path`. Without `backing`, only the saved blocks can be read."""
        self._path = path
        self._file = DiskFile(path, os.O_RDONLY)
        self._header = Header.read(self._file)
        self.size_bytes = self._header.size_bytes
        self._old = OldBlocks.of(self._file, self._header)
        self._following = threading.Lock()
        self._delta: Delta | None = None
        #: The mark's length when `_delta` was opened, and when it last followed the log.
        self._opened_length = self._followed_length = 0
        self._backing_fd = None if backing is None else _open_uncached(backing)
        if self._backing_fd is not None:
            weakref.finalize(self, os.close, self._backing_fd)

    @property
    def is_whole(self) -> bool:
        """Whether every block can be read."""
        return self._backing_fd is not None

    def damaged_ranges(self) -> list[tuple[int, int]]:
        """Return the ranges (start, end) with known damage. They are read like any others."""
        return damaged_ranges(self._file, Header.read(self._file))

    def read(self, offset: int, length: int) -> bytearray:
        """Return a range as it was when the version was discarded."""
        data = chain.read(self._look_up, self._read_backing, self.size_bytes, offset, length)
        self.check()
        return data

    def pieces(self) -> Iterator[Piece]:
        """Yield the data of a whole version, or the saved blocks of a partial one."""
        for start, end in self.readable_ranges():
            for offset in range(start, end, PIECE_BYTES):
                length = min(PIECE_BYTES, end - offset)
                if not (self.is_whole and self.is_hole(offset, length)):
                    yield offset, self.read(offset, length)
        self.check()

    def readable_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the ascending ranges (start, end) that `read` accepts."""
        return iter([(0, self.size_bytes)]) if self.is_whole else self.saved_ranges()

    def check(self) -> None:
        """Raise VersionGone unless all that was read from the backing until now is valid."""
        if self.is_whole and not self._has_its_name():
            why = "the version was deleted or is no longer whole, or its volume was renamed"
            raise VersionGone(errno.ESTALE, why)

    def saved_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the ascending ranges (start, end) that the undo file has."""
        block_count = -(-self.size_bytes // BLOCK_BYTES)
        runs = [chain.saved_runs([each], 0, block_count) for each in self._chain()]
        start = end = 0
        for block, count in heapq.merge(*runs):
            first, last = block * BLOCK_BYTES, min((block + count) * BLOCK_BYTES, self.size_bytes)
            if first != end:
                if end:
                    yield start, end
                start = first
            end = last
        if end:
            yield start, end

    def is_hole(self, offset: int, length: int) -> bool:
        """Return whether a range of a whole version is known to be zeroes. Call `check` later."""
        assert self._backing_fd is not None
        found = next_data(self._backing_fd, self.size_bytes, offset)
        if found is not None and found[0] < offset + length:
            return False
        first = offset // BLOCK_BYTES
        return not any(self._look_up(first, -(-(offset + length) // BLOCK_BYTES) - first))

    def _look_up(self, first: int, count: int) -> list[chain.Found]:
        for pause_s in RETRY_PAUSES_S:
            try:
                return chain.look_up(self._chain(), first, count)
            except Damaged:
                time.sleep(pause_s)
        return chain.look_up(self._chain(), first, count)

    def _chain(self) -> list[chain.Blocks]:
        """Return all that the worker has saved until now."""
        with self._following:
            if not self._header.mark_offset:
                self._header = Header.read(self._file)  # the first save adds the delta
            header = self._header
            if not header.mark_offset:
                return [*self._old]
            length = Mark.read(self._file, header).length
            if self._delta is None or length > self._opened_length + CHECKPOINT_BYTES:
                # Starting from a newer checkpoint frees the memory of the batches before it.
                part = header.delta_part(self._file)
                self._delta = Delta.observe(part, header.salt, self.size_bytes)
                self._opened_length, self._followed_length = length, 0
            if not length or length != self._followed_length:
                self._delta.follow(length)
                self._followed_length = length
            # A lost block of a whole version would be taken from the backing, which has changed.
            if self.is_whole and self._delta.length < length:
                raise Damaged("the undo file has lost saved blocks")
            return [*self._old, self._delta]

    def _read_backing(self, start: int, length: int) -> bytes:
        if self._backing_fd is None:
            raise NotSaved(errno.EIO, f"the version is partial, and has no data at {start}")
        with mmap.mmap(-1, length) as aligned:
            if os.preadv(self._backing_fd, [aligned], start) < min(length, self.size_bytes - start):
                raise OSError(errno.EIO, "the backing was cut short")
            return aligned[:]

    def _has_its_name(self) -> bool:
        try:
            return os.path.samestat(os.stat(self._path), self._file.stat())
        except FileNotFoundError:
            return False


def _open_uncached(path: str) -> int:
    """Open a backing for reading past the page cache, which a worker in direct mode ignores."""
    try:
        return os.open(path, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
