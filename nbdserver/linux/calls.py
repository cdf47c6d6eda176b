"""The system calls of the hot path that Python reaches only at a high cost.

An installation with the C modules takes the names at the end of this file from `_calls.c`. Any
other takes the Python versions here, which behave alike.
"""

from __future__ import annotations

import ctypes
import importlib
import mmap
import os
import struct
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from nbdserver.linux.statx import STATX_SIZE, statx
from nbdserver.linux.transfers import Buffer

SQE_BYTES = 64
CQE_BYTES = 16
#: IOV_MAX of Linux.
_PIECES_MAX = 1024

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


def python_known_size_bytes(descriptor: int) -> int:
    """Return a regular file's size as the kernel knows it, without asking a server or a disk."""
    found = statx(descriptor, STATX_SIZE)
    return os.fstat(descriptor).st_size if found is None else found[1]


def python_send_pieces(descriptor: int, pieces: list[Buffer]) -> int:
    """Send what a socket takes of the first 1,024 pieces. Return the bytes. Raises OSError."""
    return os.writev(descriptor, pieces[:_PIECES_MAX])


def python_receive_into(descriptor: int, start: int, end: int, buffer: memoryview) -> int:
    """Receive from a socket into a part of a buffer. Return the bytes. Raises OSError."""
    return os.readv(descriptor, [buffer[start:end]])


def python_copy_into(start: int, target: memoryview, source: Buffer) -> int:
    """Copy all of `source`, and return where it ends. Raises ValueError if it does not fit."""
    end = start + len(source)
    target[start:end] = source
    return end


def python_first_bytes(length: int, buffer: memoryview) -> bytes:
    """Return a copy of the beginning of a buffer."""
    return buffer[:length].tobytes()


try:
    _in_c = vars(importlib.import_module("nbdserver.linux._calls"))
except ImportError:
    _in_c = {}

Queues: type[PythonQueues] = _in_c.get("Queues", PythonQueues)
boot_time_s: Callable[[], float] = _in_c.get("boot_time_s", python_boot_time_s)
sync_range: Callable[[int, int, int, int], int] = _in_c.get("sync_range", python_sync_range)
known_size_bytes: Callable[[int], int] = _in_c.get("known_size_bytes", python_known_size_bytes)
send_pieces: Callable[[int, list[Buffer]], int] = _in_c.get("send_pieces", python_send_pieces)
receive_into: Callable[[int, int, int, memoryview], int] = _in_c.get(
    "receive_into", python_receive_into
)
copy_into: Callable[[int, memoryview, Buffer], int] = _in_c.get("copy_into", python_copy_into)
first_bytes: Callable[[int, memoryview], bytes] = _in_c.get("first_bytes", python_first_bytes)
