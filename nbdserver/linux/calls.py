"""The system calls of the hot path that Python reaches only at a high cost.

A compiled installation takes `Queues`, `boot_time_s` and `sync_range` from `_calls.c`. Any other
takes the Python versions here, which behave alike.
"""

from __future__ import annotations

import ctypes
import mmap
import struct
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

SQE_BYTES = 64
CQE_BYTES = 16

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long
_libc.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
_URING_ENTER = ctypes.c_long(426)
_NO_WAIT = (ctypes.c_long(0),) * 4
_U32_MASK = 0xFFFFFFFF
#: opcode, flags, fd, off, addr, len, the operation's flags, user_data. The rest stays zero.
_pack_sqe = struct.Struct("=BB2xiQQIIQ").pack_into
_unpack_cqe = struct.Struct("=Qi").unpack_from


class Layout(NamedTuple):
    """Where the kernel has put the parts of io_uring's shared mapping, in bytes."""

    sq_tail: int
    cq_head: int
    cq_tail: int
    cqes: int
    #: A power of two.
    cq_entries: int


class PythonQueues:
    """The two queues of an io_uring whose operations are on `file_fd`. `close` them first."""

    def __init__(
        self, ring_fd: int, file_fd: int, rings: mmap.mmap, sqes: mmap.mmap, layout: Layout
    ) -> None:
        self._ring_fd, self._file_fd = ctypes.c_long(ring_fd), file_fd
        self._rings, self._sqes, self._layout = rings, sqes, layout
        self._words = memoryview(rings).cast("I")
        self._sq_tail = 0
        self._fence = threading.Lock()
        self._fence.acquire()

    def put(
        self, opcode: int, flags: int, offset: int, address: int, length: int, more: int, tag: int
    ) -> None:
        """Fill the next submission entry. `more` are the flags of that very operation."""
        at = self._sq_tail * SQE_BYTES % len(self._sqes)
        _pack_sqe(self._sqes, at, opcode, flags, self._file_fd, offset, address, length, more, tag)
        self._sq_tail = (self._sq_tail + 1) & _U32_MASK

    def enter(self, count: int) -> int:
        """Submit this many entries. Return how many the kernel has taken, or -errno."""
        # The kernel reads the entries only inside this thread's system call, so no fence is needed.
        self._words[self._layout.sq_tail // 4] = self._sq_tail
        taken: int = _libc.syscall(_URING_ENTER, self._ring_fd, ctypes.c_long(count), *_NO_WAIT)
        return -ctypes.get_errno() if taken < 0 else taken

    def reap(self) -> list[tuple[int, int]]:
        """Return (tag, result) of each completion, and free their entries."""
        _sq_tail, cq_head, cq_tail, cqes, cq_entries = self._layout
        head, tail = self._words[cq_head // 4], self._words[cq_tail // 4]
        # Another processor may have posted the entries, and arm64 reorders loads. A release that
        # is followed by an acquire keeps the loads below behind that of the tail.
        self._fence.release()
        self._fence.acquire()
        ended = []
        while head != tail:
            ended.append(_unpack_cqe(self._rings, cqes + head % cq_entries * CQE_BYTES))
            head = (head + 1) & _U32_MASK
        self._words[cq_head // 4] = head
        return ended

    def close(self) -> None:
        """Let go of the mappings."""
        self._words.release()


def python_boot_time_s() -> float:
    """Return the time of CLOCK_BOOTTIME."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def python_sync_range(descriptor: int, offset: int, length: int, flags: int) -> int:
    """Call sync_file_range(2). Return its errno, or 0."""
    return ctypes.get_errno() if _libc.sync_file_range(descriptor, offset, length, flags) else 0


Queues: type[PythonQueues]
boot_time_s: Callable[[], float]
sync_range: Callable[[int, int, int, int], int]
try:
    import nbdserver.linux._calls as _in_c
except ImportError:
    Queues, boot_time_s, sync_range = PythonQueues, python_boot_time_s, python_sync_range
else:
    Queues, boot_time_s, sync_range = _in_c.Queues, _in_c.boot_time_s, _in_c.sync_range
