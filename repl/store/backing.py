"""The backing of one volume: a regular file or a block device, byte for byte what clients see.

Owns the one descriptor through which the volume's data is read and written, and the lock on it. It
never retries a failed sync, because the kernel may have dropped the pages that the first one could
not write, and a second success would mean nothing. Nor does it show what the disk had before such a
write: before and after anything is read from there it is asked whether there was one. All calls
block and may run in any thread.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import stat
import struct
import time
from collections.abc import Sequence
from typing import NoReturn

from nbdserver.holes import LookForData, next_data, next_data_now
from nbdserver.lost_writes import LostWrites, write_range_out
from repl.backing_layers import layers_of
from repl.errors import ReplError
from repl.store import fallocate, other_users
from repl.store.block_identity import block_identity, takes_space_back
from repl.store.refusals import in_use, not_a_backing, open_failure
from repl.store.stamp import BackingKind, Stamp

#: The extended attribute with the random id by which a backing file is recognised.
TAG_ATTRIBUTE = "user.repl.id"
#: What the system says when there is no room (or no quota) for new blocks. Nothing is lost by it.
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
#: Zeroes are written in pieces of this size where the system cannot make them.
ZERO_BYTES = 1 << 20
#: Buffers that one system call takes (IOV_MAX of Linux).
BUFFERS_MAX = 1024
#: How long `open` waits for flock(2). udev holds it while it probes a disk, which it does each
#: time a writer closes that disk. With USER_WAIT_S this stays below the default worker timeout.
LOCK_WAIT_S = 5.0
#: How long `open` waits for any other user, such as a program that udev runs on the device.
USER_WAIT_S = 0.5
RETRY_PAUSE_S = 0.02

_BLKSSZGET = 0x1268
_ZEROES = bytes(ZERO_BYTES)

Buffer = bytes | bytearray | memoryview


class DataGone(OSError):
    """What was written is not in the backing any more, and nobody knows where else: other than a
    sector that cannot be read, writing this place again does not mend it."""


class Backing:
    """An open and locked backing. Made by `open` or `create`."""

    def __init__(self, path: str, fd: int) -> None:
        status = os.fstat(fd)
        self.path = path
        self.kind = BackingKind.BLOCK if stat.S_ISBLK(status.st_mode) else BackingKind.FILE
        self.size_bytes = (
            os.lseek(fd, 0, os.SEEK_END) if self.kind is BackingKind.BLOCK else status.st_size
        )
        #: Ranges given to the device must be multiples of its sectors; a file takes any. They are
        #: whole pages: older kernels lock nothing against a write beside them in a page,
        #: which would bring back what was there before the range was zeroed.
        self.alignment_bytes = 1
        self._device_takes_space = False
        if self.kind is BackingKind.BLOCK:
            self.alignment_bytes = max(_sector_bytes(fd), mmap.PAGESIZE)
            self._device_takes_space = takes_space_back(status.st_rdev)
        self._fd = fd
        #: To be asked before others read the descriptor.
        self.lost = LostWrites.of(path)
        #: Trimmed ranges keep their space (a backing whose space was reserved).
        self.keeps_space = False
        #: Not tried on a device that cannot: before Linux finds that out, it drops what was written
        #: there and is not on the disk yet.
        self._can_punch = self.kind is BackingKind.FILE or self._device_takes_space
        self._has_punched = False
        self._can_zero = True
        self._sync_failed = False
        self._no_wait_flag: int = getattr(os, "RWF_NOWAIT", 0)

    @classmethod
    def open(cls, path: str, name: str, *, wait: bool = True) -> Backing:
        """Open and lock an existing backing for the volume `name`.

        A backing that anything else uses is refused, after a short wait unless `wait` is false.
        Raises FileNotFoundError, Refused (BACKING_IN_USE), PermissionRefused, ReplError
        (BACKING_UNREADABLE).
        """
        deadline_s = time.monotonic() + (USER_WAIT_S if wait else 0)
        try:
            while isinstance(opened := _open_unused(path, name), str):
                if time.monotonic() >= deadline_s:
                    raise in_use(path, name, opened)
                time.sleep(RETRY_PAUSE_S)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise open_failure(path, name, error) from error
        return cls._locked(path, name, opened, wait=wait)

    @classmethod
    def create(cls, path: str, name: str) -> Backing:
        """Create an empty, locked file; raises FileExistsError, else as `open`."""
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileExistsError:
            raise
        except OSError as error:
            raise open_failure(path, name, error) from error
        return cls._locked(path, name, fd, wait=True)

    @classmethod
    def _locked(cls, path: str, name: str, fd: int, *, wait: bool) -> Backing:
        deadline_s = time.monotonic() + (LOCK_WAIT_S if wait else 0)
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, fd)
            if user := other_users.lock_against_vms(fd):
                raise in_use(path, name, user)
            # The descriptor stays open meanwhile: closing it would make udev probe the disk again.
            while not other_users.try_flock(fd, fcntl.LOCK_EX):
                if time.monotonic() >= deadline_s:
                    raise in_use(path, name, "another process has locked it")
                time.sleep(RETRY_PAUSE_S)
            backing = cls(path, fd)
            undo.pop_all()
            return backing

    def fileno(self) -> int:
        """The descriptor, for asking the system about the file."""
        return self._fd

    def close(self) -> None:
        """Close the descriptor, and with it the lock. No thread may be inside another method."""
        self.lost.close()
        os.close(self._fd)

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        """Fill all buffers from `offset` on; raise OSError, also for a backing cut short."""
        length = sum(map(len, buffers))
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        # Others may find in the cache what this reads, and reads ahead, before it returns.
        self._refuse_old_data()
        if len(buffers) > BUFFERS_MAX or os.preadv(self._fd, buffers, offset) != length:
            self._read_in_pieces(buffers, offset)
        self._refuse_old_data()

    def _read_in_pieces(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                got = os.preadv(self._fd, [rest], offset)
                if got == 0:
                    raise DataGone(errno.EIO, f"{self.path} ends at {offset}: it was cut short")
                rest = rest[got:]
                offset += got

    def _refuse_old_data(self) -> None:
        """To be called before the disk may be read, and after something was found that need not be
        in the page cache."""
        if self.lost.look():
            self._refuse()

    def _refuse_to_fill_up(self, offset: int, length: int) -> None:
        """To be called before this range is changed: the rest of its blocks may come from the disk,
        and counts as cached from then on."""
        if self.lost.look_before_write(offset, length):
            self._refuse()

    def refuse_if_cut_short(self) -> None:
        """Raise DataGone if the file is shorter than it was: below a later write is a hole then.

        To be called after a sync, after reading for a peer, and before the last byte is written,
        which would give the file its size again and leave nothing to tell it by.
        """
        if self.kind is BackingKind.FILE and (end := os.fstat(self._fd).st_size) < self.size_bytes:
            raise DataGone(errno.EIO, f"{self.path} ends at {end}: it was cut short")

    def _refuse(self) -> NoReturn:
        raise DataGone(errno.EIO, f"something could not be written to {self.path}")

    def preadv_cached(self, buffer: bytearray | memoryview, offset: int) -> bool:
        """Fill the buffer if the page cache holds all of it; False, at once, if it does not.

        Where this Python or this file has no RWF_NOWAIT, the answer is False.
        """
        length = len(buffer)
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        try:
            flag = self._no_wait_flag
            cached = flag != 0 and os.preadv(self._fd, [buffer], offset, flag) == length
        except OSError as error:
            if error.errno not in (errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL):
                raise
            cached = False
        if not cached or self.lost.found:
            # The system reads ahead from now on: before anybody finds that in the cache.
            self._refuse_old_data()
        return cached

    def pwrite(self, buffer: Buffer, offset: int) -> None:
        """Write one buffer at `offset`; raise OSError."""
        length = len(buffer)
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        if offset % self.lost.block_bytes or length % self.lost.block_bytes:
            self._refuse_old_data()  # as `_refuse_to_fill_up`, without two calls for every write
        if offset + length == self.size_bytes:
            self.refuse_if_cut_short()
        if os.pwrite(self._fd, buffer, offset) != length:
            self.pwritev([buffer], offset)

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Write all buffers one after the other from `offset` on; raise OSError."""
        length = sum(map(len, buffers))
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        self._refuse_to_fill_up(offset, length)
        if offset + length == self.size_bytes:
            self.refuse_if_cut_short()
        if len(buffers) <= BUFFERS_MAX and os.pwritev(self._fd, buffers, offset) == length:
            return
        # A short write: all of it again, piece by piece. The same bytes at the same place do no
        # harm, and the pieces' own return values say how far each one came.
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                done = os.pwritev(self._fd, [rest], offset)
                if done == 0:
                    raise OSError(errno.EIO, f"{self.path} takes no byte at {offset}")
                rest = rest[done:]
                offset += done

    def sync(self) -> None:
        """Return when every completed write is durable; after one failure it always fails."""
        if self._sync_failed:
            raise OSError(errno.EIO, f"an earlier sync of {self.path} failed")
        try:
            os.fdatasync(self._fd)
            # Another call on this descriptor may have been told of the failure in its place.
            self._refuse_old_data()
            self.refuse_if_cut_short()
        except OSError:
            self._sync_failed = True
            raise

    def forget_cached(self) -> None:
        """Read from the disk, from now on, what an earlier process may have failed to write.

        The kernel counts such pages as clean: it shows them as if they were on the disk, and lets
        every sync of a new descriptor succeed. What is still to be written stays in the cache.
        """
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def punch(self, offset: int, length: int) -> None:
        """Make exactly this range read as zeroes and give back what space it can.

        A backing that keeps its space gives nothing back: the next write there needs none.
        """
        assert offset >= 0 and length >= 0 and offset + length <= self.size_bytes
        start, end = self._aligned(offset, length)
        if start < end and self._can_punch and not self.keeps_space:
            self._refuse_to_fill_up(offset, length)
            self._keep_what_is_there(start, end)
            self._can_punch = fallocate.punch_hole(self._fd, start, end - start)
            if self._can_punch:
                self._write_zeroes(offset, start)
                self._write_zeroes(end, offset + length)
                return
        self.zero(offset, length)

    def zero(self, offset: int, length: int) -> None:
        """Make exactly this range read as zeroes and keep its space reserved."""
        assert offset >= 0 and length >= 0 and offset + length <= self.size_bytes
        self._refuse_to_fill_up(offset, length)
        start, end = self._aligned(offset, length)
        if start < end and self._can_zero:
            self._keep_what_is_there(start, end)
            if self._zero_range(start, end):
                self._write_zeroes(offset, start)
                self._write_zeroes(end, offset + length)
                return
        self._write_zeroes(offset, offset + length)

    def _zero_range(self, start: int, end: int) -> bool:
        """False if it has to be written. Raises OSError, for want of room before any change."""
        reserved = self.kind is BackingKind.FILE and fallocate.reserve(self._fd, start, end - start)
        try:
            self._can_zero = fallocate.zero_range(self._fd, start, end - start)
        except OSError as error:
            if reserved and error.errno in NO_ROOM:
                return False  # for its records only: the blocks are there
            raise
        return self._can_zero

    def _keep_what_is_there(self, start: int, end: int) -> None:
        """To be called before the system zeroes a range: it drops what is cached of it first. An
        error would leave what the disk had before the last writes, and so would a power loss,
        although a sync that runs meanwhile has found nothing left to write."""
        write_range_out(self._fd, start, end - start)

    def zeroes_fast(self) -> bool:
        """Whether `punch` is known to be quicker than writing zeroes, without trying it on data."""
        if self.kind is BackingKind.BLOCK or self.keeps_space or not self._can_punch:
            return False
        if not self._has_punched:
            # Beyond the end there is nothing to lose; where holes cannot be made it says so.
            self._can_punch = fallocate.punch_hole(self._fd, self.size_bytes, ZERO_BYTES)
            self._has_punched = True
        return self._can_punch

    def takes_space_back(self) -> bool:
        """Whether `punch` frees anything. Elsewhere it may write zeroes for as long as that takes,
        and fill up what is thinly provisioned."""
        if self.kind is BackingKind.BLOCK:
            return self._device_takes_space and self._can_punch
        try:
            return self.zeroes_fast()
        except OSError:
            return True  # `punch` meets it again

    def prefetch(self, offset: int, length: int) -> None:
        """Ask the system to read ahead, which it may refuse. Raises OSError as `preadv` does."""
        self._refuse_old_data()
        with contextlib.suppress(OSError):
            os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_WILLNEED)

    def _aligned(self, offset: int, length: int) -> tuple[int, int]:
        """Return the part of the range, possibly empty, that the device can be asked to zero."""
        unit = self.alignment_bytes
        return -(-offset // unit) * unit, (offset + length) // unit * unit

    def _write_zeroes(self, start: int, end: int) -> None:
        while start < end:
            count = min(ZERO_BYTES, end - start)
            self.pwritev([_ZEROES if count == ZERO_BYTES else bytes(count)], start)
            start += count

    def reserve(self, offset: int, length: int) -> bool:
        """Make sure that the range can be written without new blocks; what it reads stays.

        False where the system cannot do that; raises OSError (`NO_ROOM`).
        """
        assert offset >= 0 and length > 0 and offset + length <= self.size_bytes
        return self.kind is BackingKind.FILE and fallocate.reserve(self._fd, offset, length)

    def next_data(self, offset: int) -> tuple[int, int] | None:
        """Return the first range (start, end) at or after `offset` that may hold data, or None.

        Everything between `offset` and `start` is a hole and reads as zeroes. Where holes cannot
        be told, all is data. Raises OSError.
        """
        return self._look_for_data(next_data, offset)

    def next_data_now(self, offset: int) -> tuple[int, int] | None:
        """As `next_data`, without waiting: what is in the page cache may pass for a hole."""
        return self._look_for_data(next_data_now, offset)

    def _look_for_data(self, look: LookForData, offset: int) -> tuple[int, int] | None:
        if offset >= self.size_bytes:
            return None
        found = look(self._fd, self.size_bytes, offset)
        if found is None or found[0] > offset:
            self._refuse_old_data()
        return found

    def set_size(self, size_bytes: int) -> None:
        """Give a file that is being created its size, all of it a hole, durably."""
        os.ftruncate(self._fd, size_bytes)
        os.fsync(self._fd)
        self.size_bytes = size_bytes

    def write_tag(self, tag: str) -> None:
        """Put the id into the file's extended attribute, durably, where there is such a thing."""
        if self.kind is BackingKind.BLOCK:
            return
        try:
            os.setxattr(self._fd, TAG_ATTRIBUTE, tag.encode("ascii"))
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EPERM, errno.ENOSPC):
                raise
            return
        os.fsync(self._fd)

    def stamp(self) -> Stamp:
        """Return what this backing is recognised by."""
        status = os.fstat(self._fd)
        if self.kind is BackingKind.BLOCK:
            serial = block_identity(status.st_rdev)
            return Stamp(self.kind, self.size_bytes, device=status.st_rdev, serial=serial)
        tag, taggable = "", True
        try:
            tag = os.getxattr(self._fd, TAG_ATTRIBUTE).decode("ascii", "replace")
        except OSError as error:
            if error.errno != errno.ENODATA:
                taggable = False
        return Stamp(
            self.kind,
            self.size_bytes,
            device=status.st_dev,
            inode=status.st_ino,
            taggable=taggable,
            tag=tag,
        )


def _open_unused(path: str, name: str) -> int | str:
    """Return a writable descriptor, or a clause that names another user. Raises OSError."""
    mode = os.stat(path).st_mode
    if not stat.S_ISREG(mode) and not stat.S_ISBLK(mode):
        raise not_a_backing(path, name)
    if user := other_users.kernel_user(layers_of(path)) or other_users.writing_process(path):
        return user
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_EXCL if stat.S_ISBLK(mode) else 0))
    except OSError as error:
        if error.errno != errno.EBUSY or not stat.S_ISBLK(mode):
            raise
        return other_users.device_holder(path)


def is_in_use(path: str, name: str) -> bool:
    """Whether another process holds the backing: a look that reads nothing."""
    try:
        Backing.open(path, name, wait=False).close()
    except OSError:
        return False  # opening the volume says what is wrong with it
    except ReplError as error:
        return error.code == "BACKING_IN_USE"
    return False


def write_out(path: str) -> None:
    """Have the system write what it holds of a file or device that is about to be adopted.

    That may take minutes, and adopting it has little left to wait for then. It reports no error:
    asking for one here would take it from the sync that has to meet it.
    """
    with contextlib.suppress(OSError):  # adopting it says what is wrong with it
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)


def _sector_bytes(fd: int) -> int:
    (sector,) = struct.unpack("i", fcntl.ioctl(fd, _BLKSSZGET, bytes(4)))
    assert isinstance(sector, int) and sector > 0
    return sector
