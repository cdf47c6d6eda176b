"""Detection of a file's truncation by another program, even if its size was restored since.

A truncation unmaps the pages past the new end from every process, private copies included. Writes
and punched holes leave private copies alone. So a marker in a private copy of the file's last page
survives everything except a truncation, such as that of `cp other.img backing.img`.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import secrets

from nbdserver.linux.shortage import is_shortage, lacks_resources, may_pass, retrying


class TruncationMarker:
    """The marker for one open file. Use `place` to get one."""

    def __init__(self, page: mmap.mmap, memory_fd: int) -> None:
        self._page = page
        # Access the page through /proc/self/mem, where a missing page gives an error. A direct
        # access would raise SIGBUS.
        self._memory_fd = memory_fd
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(page))
        self._marker = secrets.token_bytes(16)
        os.lseek(memory_fd, self._address, os.SEEK_SET)
        os.write(memory_fd, self._marker)

    @classmethod
    def place(cls, fd: int, size_bytes: int) -> TruncationMarker | None:
        """Mark the last page of the first `size_bytes`; None if the file cannot be mapped.

        Raises OSError if the process lacks descriptors or memory.
        """
        try:
            return retrying(cls._place, fd, size_bytes, is_brief=True, on=may_pass)
        except (OSError, ValueError) as error:
            if lacks_resources(error):
                raise
            return None

    @classmethod
    def _place(cls, fd: int, size_bytes: int) -> TruncationMarker:
        start = (size_bytes - 1) // mmap.PAGESIZE * mmap.PAGESIZE
        with contextlib.ExitStack() as undo:
            page = mmap.mmap(fd, size_bytes - start, access=mmap.ACCESS_COPY, offset=start)
            undo.callback(page.close)
            page.madvise(mmap.MADV_RANDOM)  # no read-ahead
            memory_fd = os.open("/proc/self/mem", os.O_RDWR | os.O_CLOEXEC)
            undo.callback(os.close, memory_fd)
            marker = cls(page, memory_fd)
            undo.pop_all()
        return marker

    def describe(self) -> tuple[int, int, bytes]:
        """Return the descriptor and the offset at which `is_intact` reads, and what it expects."""
        return self._memory_fd, self._address, self._marker

    def is_intact(self) -> bool:
        """Return whether the file was never truncated below the marked page. Thread-safe."""
        try:
            return os.pread(self._memory_fd, len(self._marker), self._address) == self._marker
        except OSError as error:
            if not is_shortage(error):
                return False
        with contextlib.suppress(OSError):
            found = retrying(os.pread, self._memory_fd, len(self._marker), self._address)
            return found == self._marker
        return False

    def close(self) -> None:
        """Remove the marker. Until then, the mapping keeps the file's locks held."""
        os.close(self._memory_fd)
        self._page.close()
