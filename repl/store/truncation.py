"""Notice that another program truncated a file, even if the file has its size again.

A truncation unmaps the pages behind the new end from every process, private copies included.
Writes and punched holes leave private copies alone. So a marker in a private copy of the file's
last page survives everything except a truncation, such as that of `cp other.img backing.img`.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import secrets


class TruncationMarker:
    """The marker for one open file. Made by `place`."""

    def __init__(self, page: mmap.mmap, memory_fd: int) -> None:
        self._page = page
        # Through /proc/self/mem a missing page is an error; a direct access would be a SIGBUS.
        self._memory_fd = memory_fd
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        self._marker = secrets.token_bytes(16)
        os.lseek(memory_fd, self._address, os.SEEK_SET)
        os.write(memory_fd, self._marker)

    @classmethod
    def place(cls, fd: int, size_bytes: int) -> TruncationMarker | None:
        """Mark the last page of the first `size_bytes`; None if the file cannot be mapped."""
        start = (size_bytes - 1) // mmap.PAGESIZE * mmap.PAGESIZE
        with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as undo:
            page = mmap.mmap(fd, size_bytes - start, access=mmap.ACCESS_COPY, offset=start)
            undo.callback(page.close)
            page.madvise(mmap.MADV_RANDOM)  # no read-ahead
            memory_fd = os.open("/proc/self/mem", os.O_RDWR | os.O_CLOEXEC)
            undo.callback(os.close, memory_fd)
            marker = cls(page, memory_fd)
            undo.pop_all()
            return marker
        return None

    def is_intact(self) -> bool:
        """Whether the file was never truncated below the marked page. For any thread."""
        try:
            return os.pread(self._memory_fd, len(self._marker), self._address) == self._marker
        except OSError:
            return False

    def close(self) -> None:
        """Remove the marker. The mapping keeps the file's locks until then."""
        os.close(self._memory_fd)
        self._page.close()
