"""Detection of writeback errors: writes that the kernel accepted but failed to store.

The kernel writes dirty pages back at any time, and marks them clean even if the write fails. Under
memory pressure it drops those pages like any others, and a later read returns the disk's old data.
Normally only a sync reports the error, and the next sync may be a long way off.

A read from the disk also puts the old data into the page cache, where cache-only reads then find
it. So callers check for errors before any operation that is known to read from the disk. They check
again before they send the data that they read. Other readers may have filled the cache, and since
Linux 6.12 even a read of cached pages can trigger readahead from the disk.
"""

from __future__ import annotations

import errno
import mmap
import os
import threading
from typing import Final

from nbdserver.linux import calls
from nbdserver.linux.shortage import SyncFailed

_WAIT_BEFORE: Final = 0x01
_WRITE_AND_WAIT = 0x01 | 0x02 | 0x04
#: An offset beyond the end of any file, so that `sync_file_range` has nothing to wait for.
_PAST_END_OFFSET: Final = 1 << 62
#: Errors which mean that the call is unavailable or did not run, rather than that a write failed.
UNAVAILABLE_ERRORS = frozenset({errno.ENOSYS, errno.EINVAL, errno.ESPIPE, errno.EPERM, errno.EINTR})


def write_range_out(descriptor: int, offset: int, length: int) -> None:
    """Write a range back and wait until the disk or its cache has it. Raises SyncFailed."""
    if error := calls.sync_range(descriptor, offset, length, _WRITE_AND_WAIT):
        raise SyncFailed(error, os.strerror(error))


class LostWrites:
    """A watch for writeback errors on one file, from the time the file was opened."""

    def __init__(self, fd: int) -> None:
        """Take ownership of `fd`, which `close` closes.

        No other code may use `fd`, because the kernel reports an error only once per open file.
        """
        self._fd = fd
        self.block_bytes = max(mmap.PAGESIZE, os.fstat(self._fd).st_blksize)
        self._lock = threading.Lock()
        self.found = False

    @classmethod
    def of(cls, path: str) -> LostWrites:
        """Open `path` and watch it from now on. Raises OSError if it cannot be opened."""
        return cls(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def look(self) -> bool:
        """Return whether a write has been lost. Once true, the result stays true.

        Safe to call from any thread. Never waits for the disk.
        """
        # The kernel reports the error to only one caller. Without the lock, another thread could
        # return False before that caller has set `found`.
        with self._lock:
            if not self.found:
                error = calls.sync_range(self._fd, _PAST_END_OFFSET, 1, _WAIT_BEFORE)
                self.found = error != 0 and error not in UNAVAILABLE_ERRORS
        return self.found

    def look_before_write(self, offset: int, length: int) -> bool:
        """Run `look` if the range covers part of a block. Otherwise return False.

        For a partial block the kernel reads the rest of the block from the disk.
        """
        return bool(offset % self.block_bytes or length % self.block_bytes) and self.look()

    def close(self) -> None:
        """Close the descriptor."""
        os.close(self._fd)
