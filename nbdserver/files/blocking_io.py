"""The system calls of a `FileBackend` on its open file. It knows nothing about connections.

After a failed fdatasync, the kernel may have dropped the pages that it could not write. From then
on every write and sync fails. Reads through the page cache also fail after a writeback error,
because they could return data older than an acknowledged write.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from nbdserver.disk.direct import DirectIo
from nbdserver.files.allocation import Allocation, NextData, cut
from nbdserver.linux.holes import FindData, next_data, next_data_now
from nbdserver.linux.transfers import Buffer, TransferFailed, read_all, write_all
from nbdserver.linux.writeback import LostWrites
from nbdserver.linux.zeroing import DEVICE_GRANULARITY_BYTES, Zeroer, ZeroMode, punching_zeroes
from nbdserver.logs import log
from nbdserver.net.sendfile import PageCache

#: The most bytes that one CACHE request reads ahead.
CACHE_BYTES_MAX: Final = 64 << 20


class OpenFile:
    """A file or block device, as the `DiskFile` of a queue. Errors are OSErrors."""

    def __init__(self, path: Path, *, read_only: bool, block_bytes: int) -> None:
        self.path = path
        self.descriptor = os.open(path, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC)
        found_bytes = os.lseek(self.descriptor, 0, os.SEEK_END)
        self.size_bytes = found_bytes - found_bytes % block_bytes
        #: None unless the descriptor is in direct mode.
        self.direct: DirectIo | None = None
        self.lost = LostWrites.of(str(path))
        self.page_cache = PageCache(self.descriptor, self.size_bytes)
        #: For a thread.
        self.allocation = Allocation(self._checked_lookup(next_data), block_bytes)
        #: For the event loop thread. It never blocks, but may report data that is only in the page
        #: cache as a hole.
        self.allocation_now = Allocation(self._checked_lookup(next_data_now), block_bytes)
        device = stat.S_ISBLK(os.fstat(self.descriptor).st_mode)
        unit_bytes = DEVICE_GRANULARITY_BYTES if device else 1
        self._zeroer = Zeroer(self.descriptor, self.pwritev, device=device, unit_bytes=unit_bytes)
        self._punching_zeroes = punching_zeroes(self.descriptor)
        #: None if Python was built against a C library without preadv2.
        self._read_flags: int | None = getattr(os, "RWF_NOWAIT", None)
        self._sync_failed = False

    def use_direct_io(self) -> None:
        """Bypass the page cache from now on, or raise DirectRefused."""
        self.direct = DirectIo(self.descriptor, self.size_bytes)
        self._zeroer.unit_bytes = DEVICE_GRANULARITY_BYTES

    def close(self) -> None:
        """Close the file. No thread may be inside another method."""
        self.lost.close()
        self.page_cache.close()
        os.close(self.descriptor)

    # Reading.

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        (buffer,) = buffers
        if self.direct is None:
            self._check_writeback(offset)
            read_all(self.descriptor, buffer, offset)
        elif self.direct.read(buffer, offset) < len(buffer):
            raise OSError(errno.EIO, "the file is shorter than when it was opened")

    def end_reads(self) -> None:
        # A direct write that fails says so itself, and leaves no stale data.
        if self.direct is None:
            self._check_writeback()

    def read_extents(self, data: memoryview, offset: int, extents: list[tuple[int, int]]) -> Buffer:
        """Fill the parts of `data` that are no holes, and return it."""
        for part in cut(data, extents):
            if isinstance(part, memoryview):
                self.preadv([part], offset)
            offset += part if isinstance(part, int) else len(part)
        self.end_reads()
        return data

    def read_cached(self, data: memoryview, offset: int) -> bool:
        """Try to fill `data` without waiting for the disk. Return whether all of it was read.

        The caller must check `lost` before it sends the data.
        """
        flags = self._read_flags
        if self.lost.found or (flags is None and not self.page_cache.holds(offset, len(data))):
            return False
        try:
            if os.preadv(self.descriptor, (data,), offset, flags or 0) == len(data):
                return True
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP and self._read_flags:
                # This file system lacks RWF_NOWAIT. tmpfs, for example, does not need it.
                self._read_flags = 0
                return self.read_cached(data, offset)
            # For any other error, the blocking read will hit it again and report it.
        # The attempt may have started readahead from the disk. Check for writeback errors now,
        # before another READ finds stale data in the page cache.
        self.lost.look()
        return False

    def prefetch(self, offset: int, length: int) -> None:
        """Ask the kernel to read ahead at most `CACHE_BYTES_MAX`, which it may decline."""
        length = min(length, CACHE_BYTES_MAX)
        self.lost.look()  # detect a writeback error before readahead can cache stale data
        try:
            os.posix_fadvise(self.descriptor, offset, length, os.POSIX_FADV_WILLNEED)
        except OSError as error:
            log.debug("%s: readahead failed: %s", self.path, error.strerror)

    def _checked_lookup(self, find_data: FindData) -> NextData:
        def find(offset: int) -> tuple[int, int] | None:
            found = find_data(self.descriptor, self.size_bytes, offset)
            if found is None or found[0] > offset:
                self._check_writeback()
            return found

        return find

    def _check_writeback(self, at: int | None = None) -> None:
        """Raise OSError if a writeback has failed, because the disk may then hold stale data.

        Call this before an operation that may read the disk, and again after getting a result that
        may not have come from the page cache.
        """
        if self.lost.look():
            error = OSError(errno.EIO, "the file had a writeback error")
            raise error if at is None else TransferFailed(error, at)

    # Changing.

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        if self._sync_failed:
            raise _sync_failed_before()
        if self.direct is not None:
            self.direct.write(buffers, offset)
            return
        # An error that is found here fails later reads.
        self.lost.look_before_write(offset, sum(map(len, buffers)))
        write_all(self.descriptor, buffers, offset)

    def pwrite(self, buffer: Buffer, offset: int) -> None:
        """Like `pwritev`, with fewer calls for whole blocks. Not for direct mode."""
        length, block_bytes = len(buffer), self.lost.block_bytes
        needs_checks = self._sync_failed or offset % block_bytes or length % block_bytes
        if needs_checks or os.pwrite(self.descriptor, buffer, offset) != length:
            self.pwritev([buffer], offset)

    def begin_write(self, offset: int, length: int) -> bool:
        return not self._sync_failed

    def zeroing(self, offset: int, length: int, mode: ZeroMode, may_punch: bool) -> Iterator[int]:
        """Zero a range like `Zeroer.steps`, with the checks of a write before each step."""
        may_punch = mode is ZeroMode.TRIM or (may_punch and self._punching_zeroes)
        steps = self._zeroer.steps(offset, length, mode, may_punch=may_punch)
        while not self._sync_failed:
            self.lost.look_before_write(offset, length)
            if (position := next(steps, None)) is None:
                return
            yield position
        raise _sync_failed_before()

    def sync(self) -> None:
        if self._sync_failed:
            raise _sync_failed_before()
        try:
            os.fdatasync(self.descriptor)
            if self.direct is None:
                # The kernel reports a writeback error once per open file. Another call on this
                # descriptor may have consumed it, so that fdatasync succeeded.
                self._check_writeback()
        except OSError:
            self._sync_failed = True
            raise

    def begin_sync(self) -> bool:
        return not self._sync_failed

    def end_sync(self, error: OSError | None) -> None:
        assert self.direct is not None, "only direct mode has a ring"
        self._sync_failed |= error is not None


def _sync_failed_before() -> OSError:
    return OSError(errno.EIO, "an earlier fdatasync failed, so written data may be lost")
