"""The kernel's two interfaces for asynchronous I/O, io_uring and Linux AIO, behind one class.

A ring knows addresses and tags, and nothing of order or ownership. Its caller keeps at most `DEPTH`
operations in flight, and keeps their memory alive until they are reaped.

Spec: io_uring_setup(2), io_uring_enter(2), io_submit(2), <linux/io_uring.h>, <linux/aio_abi.h>.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import stat
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from nbdserver.linux.calls import CQE_BYTES, SQE_BYTES, Layout, Queues
from nbdserver.linux.shortage import may_pass, retrying

READ: Final = 0
WRITE: Final = 1
SYNC: Final = 2
#: A write whose address and length are those of an array of `struct iovec`, in entries.
WRITE_VECTOR: Final = 3
#: A power of two.
DEPTH: Final = 128

_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall
_syscall.restype = ctypes.c_long
_long: Final = ctypes.c_long
_ZERO: Final = ctypes.c_long(0)
_COUNTS: Final = [ctypes.c_long(count) for count in range(DEPTH + 1)]
#: The kernel lacks memory or was interrupted. The same call may succeed later.
_TRANSIENT: Final = frozenset((errno.EAGAIN, errno.EBUSY, errno.EINTR, errno.ENOMEM))
#: io_setup, io_destroy, io_submit and io_getevents. io_uring has the same numbers on both machines.
_AIO_CALLS: Final = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4)}


class Ring:
    """A queue of operations on one descriptor, which the kernel carries out in any order."""

    def __init__(self, name: str) -> None:
        self.name = name

    def always_use_threads(self) -> None:
        """Let the kernel try no operation inside `submit`. Direct I/O on a file implies it."""

    def fileno(self) -> int:
        """Return a descriptor that is readable while `reap` has a result."""
        raise NotImplementedError

    def push(self, kind: int, offset: int, address: int, length: int, tag: int) -> None:
        """Prepare an operation for the next `submit`. A `SYNC` is an fdatasync."""
        raise NotImplementedError

    def submit(self) -> bool:
        """Start the prepared operations. If the result is False, call it again a little later."""
        raise NotImplementedError

    def reap(self) -> list[tuple[int, int]]:
        """Return (tag, result) of the ended operations. A result is a byte count or -errno."""
        raise NotImplementedError

    def close(self) -> None:
        """Release the ring. No operation may be in flight."""
        raise NotImplementedError


OpenRing = Callable[[int, bool], tuple[Ring | None, str]]


def open_ring(descriptor: int, direct: bool) -> tuple[Ring | None, str]:
    """Return the best ring that this process may use, and why that is not io_uring.

    Linux AIO is asynchronous only for direct I/O.
    """
    if os.uname().machine not in _AIO_CALLS or sys.maxsize < 1 << 32:
        return None, "io_uring is used only by 64-bit processes on x86-64 and arm64"
    try:
        # The wait is brief, because a low RLIMIT_MEMLOCK gives a lasting ENOMEM before Linux 5.12.
        return retrying(IoUring, descriptor, is_brief=True, on=may_pass), ""
    except OSError as error:
        refusal = f"io_uring is not available: {error.strerror}"
    if direct:
        try:
            return LinuxAio(descriptor), refusal
        except OSError as error:
            refusal += f"; nor is Linux AIO: {error.strerror}"
    return None, refusal


def address_of(buffer: bytearray | memoryview | mmap.mmap) -> int:
    """Return the address of a writable buffer that is not empty."""
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def _is_direct_file(descriptor: int) -> bool:
    """Return whether this is a regular file in direct mode.

    Its file system may wait for the disk even in a call that must not block. ext4 does so to update
    a timestamp while its journal commits, and to read an extent.
    """
    is_direct = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT != 0
    return is_direct and stat.S_ISREG(os.fstat(descriptor).st_mode)


def _last_error() -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


_URING_SETUP: Final = ctypes.c_long(425)
_URING_ENTER: Final = ctypes.c_long(426)
#: Since Linux 5.19: post completions at the next system call, without interrupting the process.
_SETUP_COOP_TASKRUN: Final = 1 << 8
#: SINGLE_MMAP, and RW_CUR_POS, which came with the plain read and write operations in Linux 5.6.
_FEATURES_NEEDED: Final = 1 << 0 | 1 << 3
_OFF_SQES: Final = 0x10000000
#: For `READ`, `WRITE`, `SYNC` and `WRITE_VECTOR`.
_URING_OPCODES: Final[tuple[int, ...]] = (22, 23, 3, 2)
_FSYNC_DATASYNC: Final = 1
#: Hand the operation to a kernel thread without trying it first.
_SQE_ASYNC: Final = 1 << 4


class IoUring(Ring):
    """io_uring. The kernel moves an operation that would block to a thread of its own."""

    def __init__(self, descriptor: int, *, may_block: bool = False) -> None:
        """With `may_block`, `submit` may wait for the file system, which saves a hand-over."""
        super().__init__("io_uring")
        self._sqe_flags = _SQE_ASYNC if _is_direct_file(descriptor) and not may_block else 0
        self._fd, params = _set_up_uring()
        # struct io_uring_params in 32-bit words: sq_off begins at 10, cq_off at 20.
        layout = Layout(params[11], params[20], params[21], params[25], params[1])
        array_offset = params[16]
        size_bytes = max(array_offset + 4 * DEPTH, layout.cqes + CQE_BYTES * layout.cq_entries)
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, self._fd)
            if params[5] & _FEATURES_NEEDED != _FEATURES_NEEDED:
                raise OSError(errno.ENOSYS, "it needs Linux 5.6")
            if _syscall(_URING_ENTER, _long(self._fd), _ZERO, _ZERO, _ZERO, _ZERO, _ZERO) < 0:
                raise _last_error()
            self._rings = mmap.mmap(self._fd, size_bytes)
            undo.callback(self._rings.close)
            self._sqes = mmap.mmap(self._fd, DEPTH * SQE_BYTES, offset=_OFF_SQES)
            undo.pop_all()
        struct.pack_into(f"={DEPTH}I", self._rings, array_offset, *range(DEPTH))
        self._queues = Queues(self._fd, descriptor, self._rings, self._sqes, layout)
        self._unsubmitted = 0

    def always_use_threads(self) -> None:
        self._sqe_flags = _SQE_ASYNC

    @property
    def uses_threads(self) -> bool:
        """Whether the kernel hands each operation to a thread without trying it first."""
        return bool(self._sqe_flags)

    def fileno(self) -> int:
        return self._fd

    def push(self, kind: int, offset: int, address: int, length: int, tag: int) -> None:
        flags = _FSYNC_DATASYNC if kind == SYNC else 0
        opcode = _URING_OPCODES[kind]
        self._queues.put(opcode, self._sqe_flags, offset, address, length, flags, tag)
        self._unsubmitted += 1

    def submit(self) -> bool:
        while self._unsubmitted:
            taken = self._queues.enter(self._unsubmitted)
            if taken < 0 and -taken not in _TRANSIENT:
                raise OSError(-taken, os.strerror(-taken))
            if taken <= 0:
                return False
            self._unsubmitted -= taken
        return True

    def reap(self) -> list[tuple[int, int]]:
        return self._queues.reap()

    def close(self) -> None:
        self._queues.close()
        self._rings.close()
        self._sqes.close()
        os.close(self._fd)


def _set_up_uring() -> tuple[int, list[int]]:
    """Return a new ring's descriptor and its parameters. Raises OSError."""
    for flags in (_SETUP_COOP_TASKRUN, 0):
        params = (ctypes.c_uint32 * 30)(0, 0, flags)
        fd: int = _syscall(_URING_SETUP, _long(DEPTH), params)
        if fd >= 0:
            return fd, list(params)
        if ctypes.get_errno() != errno.EINVAL:
            break
    raise _last_error()


#: For `READ`, `WRITE`, `SYNC` and `WRITE_VECTOR`.
_AIO_OPCODES: Final = (0, 1, 3, 8)
_RWF_NOWAIT: Final = 8
_IOCB_FLAG_RESFD: Final = 1
_IOCB_BYTES: Final = 64
_EVENT_BYTES: Final = 32
#: struct iocb, little-endian: data, rw_flags, opcode, fd, buf, nbytes, offset, flags, resfd.
_pack_iocb: Final = struct.Struct("<Q4xIH2xIQQq8xII").pack
#: struct io_event: data and res.
_unpack_event: Final = struct.Struct("<Q8xq").unpack_from


class LinuxAio(Ring):
    """Linux AIO, which containers allow. An operation that would block ends with EAGAIN."""

    def __init__(self, descriptor: int) -> None:
        super().__init__("aio")
        self._descriptor = descriptor
        numbers = [_long(number) for number in _AIO_CALLS[os.uname().machine]]
        self._destroy_call, self._submit_call, self._events_call = numbers[1:]
        #: These two belong to the thread that calls io_submit.
        self._iocbs = bytearray(DEPTH * _IOCB_BYTES)
        first = address_of(self._iocbs)
        self._pointers = (ctypes.c_uint64 * DEPTH)(
            *range(first, first + DEPTH * _IOCB_BYTES, _IOCB_BYTES)
        )
        self._events = ctypes.create_string_buffer(DEPTH * _EVENT_BYTES)
        self._no_wait = (ctypes.c_long * 2)()
        self._prepared: list[bytes] = []
        self._batches: SimpleQueue[list[bytes]] = SimpleQueue()
        self._submitter: threading.Thread | None = None
        #: The results of operations that io_submit refused.
        self._refused: deque[tuple[int, int]] = deque()
        self._context = ctypes.c_ulong(0)
        self._eventfd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        if _syscall(numbers[0], _long(DEPTH), ctypes.byref(self._context)) < 0:
            error = _last_error()
            os.close(self._eventfd)
            raise error
        if _is_direct_file(descriptor):
            self.always_use_threads()

    def always_use_threads(self) -> None:
        if self._submitter is None:
            self._submitter = threading.Thread(target=self._submit_all, name="aio", daemon=True)
            self._submitter.start()

    def fileno(self) -> int:
        return self._eventfd

    def push(self, kind: int, offset: int, address: int, length: int, tag: int) -> None:
        iocb = _pack_iocb(
            tag,
            0 if kind == SYNC else _RWF_NOWAIT,
            _AIO_OPCODES[kind],
            self._descriptor,
            address,
            length,
            offset,
            _IOCB_FLAG_RESFD,
            self._eventfd,
        )
        self._prepared.append(iocb)

    def submit(self) -> bool:
        batch, self._prepared = self._prepared, []
        if self._submitter is None:
            self._submit(batch)
        elif batch:
            self._batches.put(batch)
        return True

    def _submit_all(self) -> None:
        """Submit each batch, up to the empty one that `close` adds."""
        while batch := self._batches.get():
            self._submit(batch)

    def _submit(self, batch: list[bytes]) -> None:
        assert len(batch) <= DEPTH, "a longer one would move the buffer"
        self._iocbs[: len(batch) * _IOCB_BYTES] = b"".join(batch)
        first = 0
        while first < len(batch):
            rest = ctypes.byref(self._pointers, 8 * first)
            taken: int = _syscall(
                self._submit_call, self._context, _COUNTS[len(batch) - first], rest
            )
            if taken <= 0:
                # The first of them has not begun, so its caller can repeat it in a thread.
                self._refused.append((int.from_bytes(batch[first][:8], "little"), -errno.EAGAIN))
                os.eventfd_write(self._eventfd, 1)
                taken = 1
            first += taken

    def reap(self) -> list[tuple[int, int]]:
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._eventfd)
        count: int = _syscall(
            self._events_call, self._context, _ZERO, _COUNTS[DEPTH], self._events, self._no_wait
        )
        if count < 0:
            if ctypes.get_errno() != errno.EINTR:
                raise _last_error()
            os.eventfd_write(self._eventfd, 1)
        ended = [self._refused.popleft() for _ in range(len(self._refused))]
        for index in range(count):
            ended.append(_unpack_event(self._events, index * _EVENT_BYTES))
        return ended

    def close(self) -> None:
        if self._submitter is not None:
            self._batches.put([])
            self._submitter.join()
        _syscall(self._destroy_call, self._context)
        os.close(self._eventfd)
