"""Zero-copy READ replies, sent from the page cache to the socket with sendfile.

A `FileData` is the data part of such a reply. It is created only for a range that is in the page
cache at that moment (`PageCache.holds`). By the end of the same turn, it has been either passed to
the kernel or copied into an ordinary buffer. A slow client therefore never causes a disk read on
the event loop thread, which blocks only if a page is evicted within the turn.

Sending may trigger readahead, which could load stale data after a failed writeback. The caller must
therefore check `LostWrites` before it creates a `FileData`.

The socket references the page cache's own pages, so the client gets their contents at the time it
receives them. The data may thus include all or part of an overlapping write that was not yet
acknowledged when the READ's reply was sent. The protocol guarantees no order for requests that are
in flight together, and an ordinary read of a file is not atomic either.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import socket
from collections.abc import Callable, Iterator
from typing import Final

from nbdserver.linux.holes import may_hide_data
from nbdserver.linux.transfers import read_all
from nbdserver.protocol import PAYLOAD_BYTES_MAX

#: The smallest READ for which the saved copy outweighs the extra checks. Zero-copy takes less than
#: half the CPU time at 1 MiB and makes no difference at 128 KiB (benchmarks read-1m and read-128k).
FILE_DATA_BYTES_MIN: Final = 256 << 10
#: The most file data queued for one client in a turn. It matches what the socket can accept
#: (`SEND_BUFFER_BYTES`).
FILE_DATA_TURN_BYTES_MAX: Final = 4 << 20

_PAGE_BYTES: Final = mmap.PAGESIZE
_PAGES_MAX: Final = PAYLOAD_BYTES_MAX // _PAGE_BYTES + 1
#: A distance past the end of a file that no page cache folio reaches.
_PAST_END_BYTES: Final = 1 << 30
_PROT_NONE: Final = 0
_MAP_FAILED: Final = ctypes.c_void_p(-1).value


class FileFailed(OSError):
    """The file cannot be read, but a successful READ reply has already been queued or begun."""


class PageCache:
    """A view of which pages of an open file are cached, using mincore on a PROT_NONE mapping.

    mincore distinguishes a page with valid data from one that is still being read or whose read
    failed. The mapping keeps the file open, and keeps any lock on it, until `close`.
    """

    def __init__(self, descriptor: int, size_bytes: int) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.mmap.restype = ctypes.c_void_p
        self._address: int | None = None
        self._present = (ctypes.c_ubyte * _PAGES_MAX)()
        self._descriptor = descriptor
        self._may_hide_data = may_hide_data(descriptor)
        self._mapped_bytes = -(-size_bytes // _PAGE_BYTES) * _PAGE_BYTES + _PAST_END_BYTES
        length, start = ctypes.c_size_t(self._mapped_bytes), ctypes.c_long(0)
        address = self._libc.mmap(None, length, _PROT_NONE, mmap.MAP_PRIVATE, descriptor, start)
        if address == _MAP_FAILED:
            return
        self._address = address
        # If the file belongs to another user, or the file system cannot tell, mincore reports every
        # page as cached. Detect that by probing a page far past the end of the file.
        if self._count_present(self._mapped_bytes - _PAGE_BYTES, 1) != 0:
            self.close()

    def holds(self, offset: int, length: int) -> bool:
        """Return whether the whole range is cached. Returns False if the kernel cannot tell."""
        first = offset // _PAGE_BYTES
        pages = (offset + length - 1) // _PAGE_BYTES - first + 1
        if pages > _PAGES_MAX or self._count_present(first * _PAGE_BYTES, pages) != pages:
            return False
        # If the file was truncated, its last cached folio may extend past the new end.
        return offset + length <= os.lseek(self._descriptor, 0, os.SEEK_END)

    def hidden(self, offset: int, length: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges (start, end) that may hold data in a hole that the file system reported.

        On a file system that can report cached data as a hole (`may_hide_data`), these are the
        cached pages, or the whole range if the kernel cannot tell which are cached.
        """
        if not self._may_hide_data:
            return
        first = offset // _PAGE_BYTES
        end = offset + length
        pages = (end - 1) // _PAGE_BYTES - first + 1
        found = -1 if pages > _PAGES_MAX else self._count_present(first * _PAGE_BYTES, pages)
        if found < 0:
            yield offset, end
        if found <= 0:
            return
        present = bytes(memoryview(self._present)[:pages])
        start = present.find(1)
        while start >= 0:
            behind = present.find(0, start) % (pages + 1)  # -1: to the end
            yield (
                max(offset, (first + start) * _PAGE_BYTES),
                min(end, (first + behind) * _PAGE_BYTES),
            )
            start = present.find(1, behind)

    def close(self) -> None:
        """Unmap the file. Later queries behave as if the kernel could not tell."""
        if self._address is not None:
            self._libc.munmap(ctypes.c_void_p(self._address), ctypes.c_size_t(self._mapped_bytes))
            self._address = None

    def _count_present(self, position: int, pages: int) -> int:
        """Return how many of the pages are cached, or -1 if the kernel cannot tell."""
        if self._address is None or position + pages * _PAGE_BYTES > self._mapped_bytes:
            return -1
        place = ctypes.c_void_p(self._address + position)
        if self._libc.mincore(place, ctypes.c_size_t(pages * _PAGE_BYTES), self._present) != 0:
            return -1
        # mincore defines only the lowest bit of each byte. Current kernels leave the others zero.
        return bytes(memoryview(self._present)[:pages]).count(1)


class FileData:
    """A range of a file that remains to be sent. `skip` shortens it from the front."""

    __slots__ = ("_descriptor", "_is_stale", "_length", "_offset")

    def __init__(
        self,
        descriptor: int,
        offset: int,
        length: int,
        is_stale: Callable[[], bool] = lambda: False,
    ) -> None:
        """Describe `length` bytes of the file, starting at `offset`.

        `is_stale` returns whether the file may hold stale data after a failed writeback. It is
        called before any byte is sent.
        """
        self._is_stale = is_stale
        self._descriptor = descriptor
        self._offset = offset
        self._length = length

    def __len__(self) -> int:
        return self._length

    def send_to(self, sock: socket.socket) -> int:
        """Send as much as the non-blocking socket accepts and return the count. Raises OSError."""
        self._check_writeback()
        sent = os.sendfile(sock.fileno(), self._descriptor, self._offset, self._length)
        if not sent:
            raise OSError(errno.EIO, "the file is shorter than when it was opened")
        return sent

    def skip(self, count: int) -> None:
        """Drop the first `count` bytes, which have been sent."""
        self._offset += count
        self._length -= count

    def copied(self) -> memoryview:
        """Read the remaining bytes into a new buffer and return it. Raises FileFailed."""
        data = memoryview(bytearray(self._length))
        try:
            read_all(self._descriptor, data, self._offset)
        except OSError as error:
            raise FileFailed(error.errno, error.strerror) from error
        self._check_writeback()
        return data

    def _check_writeback(self) -> None:
        if self._is_stale():
            raise FileFailed(errno.EIO, "the file had a writeback error")
