"""Reading a discarded version from outside the worker, while the volume is in use.

A block comes from the undo file if its bit is set, and otherwise from the backing. The reader looks
at the backing first, and at the bits and the file's name afterwards. The worker sets the bit, or
renames the file, before it changes a block. So newer data is always noticed, without a lock.
"""

from __future__ import annotations

import errno
import mmap
import os
import weakref
from collections.abc import Iterator

from nbdserver.linux.holes import next_data
from repl.undo.file import BLOCK_BYTES, UndoFile, runs


class VersionGone(OSError):
    """The version was deleted or has become partial since it was opened."""


class NotSaved(OSError):
    """A partial version does not have this range."""


class Version:
    """One discarded version. Every method blocks, raises OSError, and may run in any thread."""

    def __init__(self, path: str, backing: str | None) -> None:
        """Open the undo file at `path`. Without `backing`, only the saved blocks can be read."""
        self._path = path
        self._file = UndoFile(path)
        self.size_bytes = self._file.header.size_bytes
        self._backing_fd = None if backing is None else _open_uncached(backing)
        if self._backing_fd is not None:
            weakref.finalize(self, os.close, self._backing_fd)

    @property
    def is_whole(self) -> bool:
        """Whether every block can be read."""
        return self._backing_fd is not None

    def read(self, offset: int, length: int) -> bytearray:
        """Return a range as it was when the version was discarded."""
        end = offset + length
        data = bytearray(length)
        for start, stop in runs(self._file.read_page, offset, end, saved=False):
            data[start - offset : stop - offset] = self._read_backing(start, stop)
        for start, stop in runs(self._file.read_page, offset, end, saved=True):
            data[start - offset : stop - offset] = self._file.read_data(start, stop - start)
        self.check()
        return data

    def check(self) -> None:
        """Raise VersionGone unless all that was read from the backing until now is valid."""
        if self.is_whole and not self._has_its_name():
            why = "the version was deleted or is no longer whole, or its volume was renamed"
            raise VersionGone(errno.ESTALE, why)

    def saved_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the ascending ranges (start, end) that the undo file has."""
        pages = self._file.read_pages()
        start = end = 0
        for first, last in runs(
            lambda number: pages.get(number, 0), 0, self.size_bytes, saved=True
        ):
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
        return not any(runs(self._file.read_page, offset, offset + length, saved=True))

    def _read_backing(self, start: int, end: int) -> bytes:
        if self._backing_fd is None:
            raise NotSaved(errno.EIO, f"the version is partial, and has no data at {start}")
        skipped = start % BLOCK_BYTES
        with mmap.mmap(-1, end + -end % BLOCK_BYTES - start + skipped) as aligned:
            if os.preadv(self._backing_fd, [aligned], start - skipped) < end - start + skipped:
                raise OSError(errno.EIO, "the backing was cut short")
            return aligned[skipped : skipped + end - start]

    def _has_its_name(self) -> bool:
        try:
            return os.path.samestat(os.stat(self._path), os.fstat(self._file.fd))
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
