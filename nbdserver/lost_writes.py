"""Whether the system failed to write what it had taken for a file.

It writes when it likes, and counts as clean what it could not write. Such pages are dropped like
others when memory is short, and what is read then is what the disk had before. Otherwise only a
sync tells, and the next one may be a while away.

Whoever reads the disk leaves what it finds in the page cache, for everybody who asks there only. So
the question comes before anything that is known to do so. It comes again before what was read is
sent: others read, too, and since Linux 6.12 a read of cached pages may read ahead from the disk.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import threading

_WAIT_BEFORE = 0x01
_WRITE_AND_WAIT = 0x01 | 0x02 | 0x04
#: Behind the end of any file, so that there is nothing to wait for.
_NOWHERE = 1 << 62
#: Errors that say "not here", as opposed to "some write failed".
NOT_HERE = frozenset({errno.ENOSYS, errno.EINVAL, errno.ESPIPE, errno.EPERM, errno.EINTR})

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
_libc.sync_file_range.restype = ctypes.c_int


def write_range_out(descriptor: int, offset: int, length: int) -> None:
    """Wait until the disk, or its cache, has what was written to a range. Raises OSError."""
    if _libc.sync_file_range(descriptor, offset, length, _WRITE_AND_WAIT) != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))


class LostWrites:
    """Asks about one file, from its opening on."""

    def __init__(self, fd: int) -> None:
        """`fd` is closed with this object, and nobody else may use it: each open file is told of an
        error once."""
        self._fd = fd
        # Each read asks: to make these anew would be a third of its time.
        self._question = (
            *(ctypes.c_int(fd), ctypes.c_int64(_NOWHERE)),
            *(ctypes.c_int64(1), ctypes.c_uint(_WAIT_BEFORE)),
        )
        self.block_bytes = max(mmap.PAGESIZE, os.fstat(self._fd).st_blksize)
        self._looks = threading.Lock()
        self.found = False

    @classmethod
    def of(cls, path: str) -> LostWrites:
        """Ask about the file at `path` from now on. Raises OSError when it cannot be opened."""
        return cls(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def look(self) -> bool:
        """Whether any was lost; it stays so. For any thread, and never waits for the disk."""
        # Nobody may be told "none" while somebody else has just been told the contrary.
        with self._looks:
            if not self.found and _libc.sync_file_range(*self._question) != 0:
                self.found = ctypes.get_errno() not in NOT_HERE
            return self.found

    def look_before_write(self, offset: int, length: int) -> bool:
        """As `look`, if this range has a part of a block: the system reads the rest of that."""
        return bool(offset % self.block_bytes or length % self.block_bytes) and self.look()

    def close(self) -> None:
        """Let go of the file."""
        os.close(self._fd)
