"""Direct I/O on a descriptor: switching it on, and blocking transfers of any range through it.

With O_DIRECT, the kernel accepts only whole sectors in aligned memory. `DirectIo` copies through an
aligned buffer, and reads a partial sector before it changes it. Its caller must keep other writes
out of those sectors meanwhile, as `DiskQueue` does.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import stat
import struct
import threading
from collections.abc import Sequence
from typing import Final

from nbdserver.linux.shortage import retrying
from nbdserver.linux.statx import STATX_DIOALIGN, statx
from nbdserver.linux.transfers import Buffer

#: The sector size of a file whose file system does not tell, and the largest that is supported.
SECTOR_BYTES_MAX: Final = 4096
_STEP_BYTES: Final = 1 << 20
_BLKSSZGET: Final = 0x1268

_scratch = threading.local()


class DirectRefused(Exception):
    """The file cannot be used with direct I/O. The message says why."""


class DirectIo:
    """A descriptor in direct mode. Its methods block, and may run in any thread."""

    def __init__(self, descriptor: int, size_bytes: int) -> None:
        """Switch the descriptor to direct I/O, or raise DirectRefused and leave it as it was.

        The open file stays the same, so an operation in flight keeps its locks held.
        """
        self._descriptor = descriptor
        self.sector_bytes = _sector_bytes(descriptor)
        if not 0 < self.sector_bytes <= SECTOR_BYTES_MAX:
            raise DirectRefused("its file system offers no direct I/O in units of up to 4 KiB")
        if size_bytes % self.sector_bytes:
            raise DirectRefused(f"its size is not a multiple of {self.sector_bytes} bytes")
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        try:
            retrying(fcntl.fcntl, descriptor, fcntl.F_SETFL, flags | os.O_DIRECT, is_brief=True)
        except OSError as error:
            raise DirectRefused(f"its file system refuses O_DIRECT: {error.strerror}") from error
        try:
            os.preadv(descriptor, [_scratch_view()[: self.sector_bytes]], 0)
        except OSError as error:
            # Any other error is the disk's, and the first real read there reports it.
            if error.errno in (errno.EINVAL, errno.EOPNOTSUPP):
                fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
                raise DirectRefused(f"a direct read failed: {error.strerror}") from error

    def read(self, buffer: bytearray | memoryview, offset: int) -> int:
        """Fill the buffer. Return the byte count, which is less only at the end of the file."""
        target, scratch, done = memoryview(buffer), _scratch_view(), 0
        while done < len(target):
            head, count, whole = self._step(offset + done, len(target) - done)
            got = min(self._fill(scratch[:whole], offset + done - head) - head, count)
            if got > 0:
                target[done : done + got] = scratch[head : head + got]
                done += got
            if got < count:
                break
        return done

    def write(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Write the buffers consecutively. Raises OSError."""
        data = memoryview(buffers[0] if len(buffers) == 1 else b"".join(buffers))
        scratch, sector = _scratch_view(), self.sector_bytes
        while data:
            head, count, whole = self._step(offset, len(data))
            start = offset - head
            if head:
                self._fill_sector(scratch[:sector], start)
            if head + count < whole and not (head and whole == sector):
                self._fill_sector(scratch[whole - sector : whole], start + whole - sector)
            scratch[head : head + count] = data[:count]
            done = 0
            while done < whole:
                # After a short write, continue at a sector's start. That call reports the cause.
                written = os.pwritev(self._descriptor, [scratch[done:whole]], start + done)
                if written < sector:
                    raise OSError(errno.EIO, f"the file takes no sector at {start + done}")
                done += written - written % sector
            data, offset = data[count:], offset + count

    def _step(self, offset: int, length: int) -> tuple[int, int, int]:
        """Return the bytes before the data in its first sector, of the data, and of the sectors."""
        head = offset % self.sector_bytes
        count = min(length, _STEP_BYTES - head)
        return head, count, head + count + -(head + count) % self.sector_bytes

    def _fill(self, view: memoryview, offset: int) -> int:
        done = 0
        while done < len(view):
            got = os.preadv(self._descriptor, [view[done:]], offset + done)
            done += got
            if not got or got % self.sector_bytes:
                break
        return done

    def _fill_sector(self, view: memoryview, offset: int) -> None:
        if self._fill(view, offset) < len(view):
            raise OSError(errno.EIO, f"the file ends before {offset + len(view)}: it was cut short")


def device_sector_bytes(descriptor: int) -> int:
    """Return the logical sector size of a block device."""
    (sector,) = struct.unpack("i", fcntl.ioctl(descriptor, _BLKSSZGET, bytes(4)))
    assert isinstance(sector, int) and sector > 0
    return sector


def _sector_bytes(descriptor: int) -> int:
    """Return the alignment of direct I/O, in the file and in memory; 0 if there is none."""
    if stat.S_ISBLK(os.fstat(descriptor).st_mode):
        return device_sector_bytes(descriptor)
    found = statx(descriptor, STATX_DIOALIGN)
    return SECTOR_BYTES_MAX if found is None else max(found[2:])


def release_scratch_memory() -> None:
    """Free each thread's aligned buffer, as soon as that thread is done with it."""
    global _scratch
    _scratch = threading.local()


def _scratch_view() -> memoryview:
    """Return the calling thread's aligned buffer."""
    view: memoryview | None = getattr(_scratch, "view", None)
    if view is None:
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        view = _scratch.view = memoryview(mmap.mmap(-1, _STEP_BYTES, flags=flags))
    return view
