"""Reading a backing from its disk, past the page cache, and hashing what it holds.

A cached page would hide a damaged sector. A direct read first writes the range's dirty pages back,
so it sees every completed write in either cache mode. Where the file system has no direct I/O, the
clean pages of the range are dropped instead. All methods block, and may run in any thread.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import threading
from functools import lru_cache

from xxhash import xxh3_128_digest

from nbdserver.disk.direct import SECTOR_BYTES_MAX, DirectIo, DirectRefused
from repl.disk.replica.backing import Backing
from repl.disk.replica.errors import DataGone

#: The longest read.
READ_BYTES_MAX = 1 << 20


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """Return the 16-byte XXH3 digest. It finds damage; it does not resist a forger."""
    return xxh3_128_digest(data)


@lru_cache(maxsize=8)
def digest_of_zeroes(length: int) -> bytes:
    """Return the digest of a hole."""
    return digest_of(bytes(length))


class UncachedReader:
    """A second, read-only descriptor of an open backing."""

    def __init__(self, backing: Backing) -> None:
        """Open the backing again, with direct I/O if it allows that. Raises OSError."""
        self._backing = backing
        self._fd = os.open(f"/proc/self/fd/{backing.fileno()}", os.O_RDONLY | os.O_CLOEXEC)
        self._buffers = threading.local()
        #: The last range that was found to hold data. Taking a hole for data is only slower.
        self._data = (0, 0)
        try:
            DirectIo(self._fd, backing.size_bytes)
            self._is_direct = True
        except DirectRefused:
            self._is_direct = False
            # Read-ahead would fail on a bad sector that was not asked for.
            with contextlib.suppress(OSError):
                os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_RANDOM)
        except BaseException:
            os.close(self._fd)
            raise

    def release_memory(self) -> None:
        """Free each thread's buffer, as soon as no result of `read` refers to it."""
        self._buffers = threading.local()

    def close(self) -> None:
        """Close the descriptor. No thread may be inside another method."""
        os.close(self._fd)

    def sync(self) -> None:
        """Sync the backing, without the effect on its errors that `Backing.sync` has."""
        os.fdatasync(self._fd)

    def hole_end(self, offset: int) -> int:
        """Return where the hole at `offset` ends; `offset` itself if there is none."""
        start, end = self._data
        if start <= offset < end:
            return offset
        found = self._backing.next_data(offset)
        self._backing.refuse_if_cut_short()
        self._data = found or (0, 0)
        return self._backing.size_bytes if found is None else found[0]

    def read(self, offset: int, length: int) -> memoryview:
        """Return the content of a range that begins on a block. Raises OSError.

        The result is valid until the calling thread reads again.
        """
        assert length <= READ_BYTES_MAX and not offset % SECTOR_BYTES_MAX
        view: memoryview | None = getattr(self._buffers, "view", None)
        if view is None:
            flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
            view = self._buffers.view = memoryview(mmap.mmap(-1, READ_BYTES_MAX, flags=flags))
        try:
            if not self._is_direct:
                os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_DONTNEED)
            done = 0
            while done < length:
                got = os.preadv(self._fd, [view[done:length]], offset + done)
                if not got:
                    path = self._backing.path
                    raise DataGone(errno.EIO, f"{path} ends at {offset + done}: it was cut short")
                done += got
        finally:
            # A failed writeback is no bad sector, although it may end the read with the same error.
            self._backing.end_reads()
        return view[:length]
