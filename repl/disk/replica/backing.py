"""The backing of one volume: a regular file or block device that holds its raw image.

`Backing` owns the only descriptor used for the volume's data, and the lock on it. All calls block
and may run in any thread, except those that `DiskQueue` makes around an operation in its ring.

Two rules guard against writeback errors:

- A failed sync is never retried. The kernel may have dropped the pages that it could not write, so
  a later success would prove nothing.
- After a writeback error the disk may hold stale data, which must not be returned. Every read from
  the disk therefore checks for such an error, both before and after.

Any other blocking call is repeated during a shortage, such as one of memory, for as long as a write
may wait.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import stat
import time
from collections.abc import Sequence
from functools import partial

from nbdserver.disk.direct import DirectIo, device_sector_bytes
from nbdserver.linux import fallocate
from nbdserver.linux.holes import FindData, next_data, next_data_now
from nbdserver.linux.shortage import final_failure, is_shortage, lacks_resources, may_pass, retrying
from nbdserver.linux.transfers import Buffer, write_all
from nbdserver.linux.writeback import LostWrites
from nbdserver.linux.zeroing import Zeroer, punching_zeroes
from repl.disk.replica import other_users
from repl.disk.replica.block_identity import block_identity, takes_space_back
from repl.disk.replica.checks import Checks, QuickChecker, QuickChecks, Saver
from repl.disk.replica.errors import DataGone, in_use, not_a_backing, open_failure
from repl.disk.replica.spare_room import SpareRoom
from repl.disk.replica.stamp import BackingKind, Stamp
from repl.messages.errors import ReplError
from repl.system import extents
from repl.system.backing_layers import layers_of

#: The extended attribute that holds the random id of a backing file.
TAG_ATTRIBUTE = "user.repl.id"
#: Errors for a full filesystem or an exhausted quota. They do not mean that data was lost.
NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
#: Errors for an unreadable sector. A direct read of a device reports a medium error as ENODATA, and
#: a failed integrity check as EILSEQ.
BAD_SECTOR = frozenset({errno.EIO, errno.ENODATA, errno.EILSEQ})
#: A range is read back from the disk in pieces of this size.
PIECE_BYTES = 1 << 20
#: The largest unit of the page cache.
FOLIO_BYTES_MAX = 2 << 20
#: The most buffers that one system call accepts (IOV_MAX on Linux).
BUFFERS_MAX = 1024
#: How long `open` waits for flock(2). udev holds it while it probes a disk, which it does each
#: time a writer closes that disk. With USER_WAIT_S this stays below the default worker timeout.
LOCK_WAIT_S = 5.0
#: How long `open` waits for any other user, such as a program that udev runs on the device.
USER_WAIT_S = 0.5
RETRY_PAUSE_S = 0.02


def is_no_space(error: Exception) -> bool:
    """Return whether the error is one of `NO_SPACE`."""
    return isinstance(error, OSError) and error.errno in NO_SPACE


def is_bad_sector(error: Exception) -> bool:
    """Return whether a read failed because of the medium, so that a write may repair the range."""
    if isinstance(error, DataGone):
        return False
    return isinstance(error, OSError) and error.errno in BAD_SECTOR


class Backing:
    """An open and locked backing. Use `open` or `create` to get one."""

    def __init__(self, path: str, fd: int) -> None:
        status = os.fstat(fd)
        self.path = path
        self.kind = BackingKind.BLOCK if stat.S_ISBLK(status.st_mode) else BackingKind.FILE
        is_device = self.kind is BackingKind.BLOCK
        size_bytes = os.lseek(fd, 0, os.SEEK_END) if is_device else status.st_size
        #: The device number of a file's filesystem.
        self.filesystem = None if is_device else status.st_dev
        #: Whether an allocated block may be another file's too, so that a write needs new space.
        self.can_share = not is_device and extents.can_share(fd)
        # fallocate(2) takes any range of a file. A device needs whole sectors, and we round up to
        # whole pages: older kernels do not lock out a concurrent write to the rest of a page, and
        # that write would restore the data that was just zeroed.
        unit_bytes = max(device_sector_bytes(fd), mmap.PAGESIZE) if is_device else 1
        self._zeroer = Zeroer(fd, self._write_unsaved, device=is_device, unit_bytes=unit_bytes)
        # Never try to punch a device that does not support it. Linux drops the range's dirty pages
        # before it finds out that the call is unsupported.
        can_punch = not is_device or takes_space_back(status.st_rdev)
        # A hole must read as zeroes on both replicas; FUSE may turn it into a TRIM that is ignored.
        self._zeroer.can_punch = can_punch and punching_zeroes(fd)
        self._fd = fd
        #: None unless the descriptor is in direct mode.
        self.direct: DirectIo | None = None
        #: Detects writeback errors. Check it before reading through `fileno` directly.
        self.lost = LostWrites.of(path)
        #: Descriptors for the same purpose, because the kernel tells each open file only once.
        self._checker_fds: dict[QuickChecker, int] = {}
        #: Whether trimmed ranges stay allocated. Set for a preallocated backing.
        self.keeps_space = False
        #: What the node's wastebasket would yield to this volume.
        self.spare = SpareRoom()
        self._has_punched = False
        self._no_wait_flag: int = getattr(os, "RWF_NOWAIT", 0)
        self._layers = layers_of(path)
        checks = self._checks = Checks(path, fd, is_device, size_bytes, self.lost)
        self.written_offsets = checks.written_offsets
        # A method in between would add a call to each request.
        self.begin_write, self.end_reads = checks.begin_write, checks.end_reads
        self.begin_sync, self.end_sync = checks.begin_sync, checks.end_sync
        self.was_truncated = checks.was_truncated
        self.refuse_if_cut_short = checks.refuse_if_cut_short

    @property
    def size_bytes(self) -> int:
        """The number of bytes that belong to the volume: the whole backing until `limit_to`."""
        return self._checks.size_bytes

    @property
    def saver(self) -> Saver | None:
        """Set while a discarded version is kept whole (docs/internals/undo.md)."""
        return self._checks.saver

    @saver.setter
    def saver(self, saver: Saver | None) -> None:
        self._checks.saver = saver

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
        """Create and lock an empty file. Raises FileExistsError, and otherwise like `open`."""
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
            # Keep the descriptor open while waiting: closing it would make udev probe the disk
            # again.
            while not other_users.try_flock(fd, fcntl.LOCK_EX):
                if time.monotonic() >= deadline_s:
                    raise in_use(path, name, "another process has locked it")
                time.sleep(RETRY_PAUSE_S)
            backing = cls(path, fd)
            undo.pop_all()
            return backing

    def limit_to(self, size_bytes: int) -> None:
        """Use only the first `size_bytes`, and start to watch for truncation below that size."""
        self._checks.limit_to(size_bytes)

    def resize(self, size_bytes: int) -> None:
        """Use the first `size_bytes` from now on. The backing must have them."""
        self._checks.resize(size_bytes)

    def use_direct_io(self) -> None:
        """Bypass the page cache from now on, or raise DirectRefused. No call may be running.

        A change to a part of a sector then rewrites all of it, so no two may share a sector.
        """
        self.direct = DirectIo(self._fd, self.size_bytes)
        self._checks.is_direct = True
        for checker in set(QuickChecker) - self._checker_fds.keys():
            fd = os.open(f"/proc/self/fd/{self._fd}", os.O_RDONLY | os.O_CLOEXEC)
            self._checker_fds[checker] = fd
        # A file system zeroes a part of a block through the page cache.
        self._zeroer.unit_bytes = max(self._zeroer.unit_bytes, mmap.PAGESIZE)

    def fileno(self) -> int:
        """Return the descriptor, for system calls that query the file."""
        return self._fd

    def close(self) -> None:
        """Close the descriptor and release the lock. No thread may be inside another method."""
        self.saver = None
        self._checks.close()
        self.lost.close()
        for fd in self._checker_fds.values():
            os.close(fd)
        os.close(self._fd)

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        """Fill all buffers, starting at `offset`. Raises OSError, also after a truncation."""
        length = sum(map(len, buffers))
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        # Check before reading too: other threads can see the pages that this read and its
        # read-ahead bring into the cache before the call returns.
        self._checks.refuse_old_data()
        at_once = self.direct is None and len(buffers) <= BUFFERS_MAX
        try:
            if not at_once or os.preadv(self._fd, buffers, offset) != length:
                self._read_in_pieces(buffers, offset)
        except (OSError, MemoryError) as error:
            if not is_shortage(error):
                raise
            retrying(self._read_in_pieces, buffers, offset)
        self._checks.refuse_old_data()

    def preadv_unchanged(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        """Like `preadv`, also after a writeback error. See `UnchangedBlocks`."""
        # Other threads must know of such an error before the read-ahead brings stale pages.
        self.lost.look()
        retrying(self._read_in_pieces, buffers, offset)
        self.lost.look()

    def _read_in_pieces(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        direct = self.direct
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                got = direct.read(rest, offset) if direct else os.preadv(self._fd, [rest], offset)
                if got == 0:
                    raise DataGone(errno.EIO, f"{self.path} ends at {offset}: it was cut short")
                rest = rest[got:]
                offset += got

    def refuse_if_disturbed(self) -> None:
        """Raise DataGone if the backing was truncated, deleted or replaced, or has a new writer."""
        self.refuse_if_cut_short()
        if self.kind is BackingKind.FILE and self._has_lost_its_name():
            raise DataGone(errno.ESTALE, f"{self.path} was deleted or replaced while it was in use")
        if user := other_users.kernel_user(self._layers, writers_only=True):
            raise DataGone(errno.EBUSY, f"{self.path} can be written past the replication: {user}")

    def _has_lost_its_name(self) -> bool:
        """Return whether the next start would not find the writes that go to this descriptor."""
        opened = os.fstat(self._fd)
        try:
            return not os.path.samestat(opened, os.stat(self.path))
        except FileNotFoundError:
            # A file that was only moved away keeps its data, and the next start asks for it.
            return opened.st_nlink == 0
        except OSError:
            return False

    def preadv_cached(self, buffer: bytearray | memoryview, offset: int) -> bool:
        """Fill the buffer from the page cache without blocking; return whether that succeeded.

        Returns False if part of the range is not cached, or if this Python or this file does not
        support RWF_NOWAIT. Not for direct mode.
        """
        length = len(buffer)
        assert offset >= 0 and offset + length <= self._checks.size_bytes, (offset, length)
        try:
            flag = self._no_wait_flag
            cached = flag != 0 and os.preadv(self._fd, [buffer], offset, flag) == length
        except OSError as error:
            is_refused = error.errno in (errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL)
            if not (is_refused or is_shortage(error)):
                raise
            cached = False
        if not cached or self.lost.found:
            # A cache miss starts read-ahead. Check now, before another read finds those possibly
            # stale pages in the cache.
            self._checks.refuse_old_data()
        return cached

    def pwrite(self, buffer: Buffer, offset: int) -> None:
        """Write one buffer at `offset`; raise OSError. Not for direct mode."""
        length = len(buffer)
        try:
            if self.begin_write(offset, length) and os.pwrite(self._fd, buffer, offset) == length:
                return
        except OSError as error:
            if not may_pass(error):
                raise
        self.pwritev([buffer], offset)

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Write the buffers consecutively, starting at `offset`. Raises OSError."""
        length = sum(map(len, buffers))
        if (saver := self.saver) is not None:
            saver.save(offset, length, False)
        try:
            self._write(buffers, offset, length)
        except (OSError, MemoryError) as error:
            if not may_pass(error):
                raise
            retrying(self._write, buffers, offset, length, on=may_pass)

    def expect_writes(self, spans: Sequence[tuple[int, int]]) -> None:
        """Announce writes as (offset, length), so that one sync saves all their old content."""
        if (saver := self.saver) is not None:
            for offset, length in spans:
                saver.expect(offset, length)

    def rewrite(self, buffer: Buffer, offset: int) -> None:
        """Write the data that an unreadable range should hold. The next sync reads it back."""
        retrying(self._write_unsaved, [buffer], offset, on=may_pass)
        self.read_back_at_sync(offset, len(buffer))

    def _write_unsaved(self, buffers: Sequence[Buffer], offset: int) -> None:
        self._write(buffers, offset, sum(map(len, buffers)))

    def _write(self, buffers: Sequence[Buffer], offset: int, length: int) -> None:
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        self._checks.refuse_to_fill_up(offset, length)
        if offset + length == self.size_bytes:
            self.refuse_if_cut_short()
        self.written_offsets.append(offset)
        if self.direct is not None:
            self.direct.write(buffers, offset)
            return
        if len(buffers) <= BUFFERS_MAX and os.pwritev(self._fd, buffers, offset) == length:
            return
        # After a short write, or with too many buffers, write everything buffer by buffer.
        # Rewriting the same bytes is harmless, and each call's result shows how far it got.
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                done = os.pwritev(self._fd, [rest], offset)
                if done == 0:
                    raise OSError(errno.EIO, f"{self.path} takes no byte at {offset}")
                rest = rest[done:]
                offset += done

    def sync(self) -> None:
        """Make all completed writes durable. After one failure, every later call fails too."""
        if self._checks.sync_failed:
            raise OSError(errno.EIO, f"an earlier sync of {self.path} failed")
        ranges = []
        with contextlib.suppress(IndexError):  # two threads may sync at once
            while True:
                ranges.append(self._checks.to_read_back.popleft())
        try:
            os.fdatasync(self._fd)
            # The kernel reports a writeback error once per open file, and another call on this
            # descriptor may have consumed it.
            self._checks.refuse_old_data()
            self.refuse_if_cut_short()
            for offset, length in ranges:
                retrying(self._read_from_disk, offset, length)
        except OSError:
            self._checks.sync_failed = True
            raise

    def quick_checks(self, checker: QuickChecker) -> QuickChecks:
        """Describe the checks after reads and syncs for native code. Only for direct mode."""
        return self._checks.quick_form(self._checker_fds[checker])

    def on_sync_failed(self) -> None:
        """Make every later sync fail, because one on this descriptor has failed."""
        self._checks.sync_failed = True

    def read_back_at_sync(self, offset: int, length: int) -> None:
        """Make the next sync fail unless the disk can read this range, which was just written."""
        self._checks.to_read_back.append((offset, length))

    def _read_from_disk(self, offset: int, length: int) -> None:
        """Read a synced range directly from the disk. The page cache would hide a bad sector."""
        try:
            for at in range(offset, offset + length, PIECE_BYTES):
                self.read_uncached(at, min(PIECE_BYTES, offset + length - at))
        except OSError as error:
            if is_shortage(error):
                raise
            text = f"{self.path} cannot be read at {offset} even after a write: {error.strerror}"
            raise DataGone(errno.EIO, text) from error

    def read_uncached(self, offset: int, length: int) -> bytes:
        """Return what the disk has in a range, or less at the backing's end. Raises OSError.

        The data may be stale after a writeback error, so a digest or another read must confirm it.
        """
        before_bytes = offset % mmap.PAGESIZE
        start, size = offset - before_bytes, before_bytes + length
        size += -size % mmap.PAGESIZE
        try:
            fd = os.open(f"/proc/self/fd/{self._fd}", os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
        except OSError as error:
            if lacks_resources(error):
                raise
            fd = os.dup(self._fd)  # no direct I/O on this filesystem
            self.forget_cached(start, size)
        try:
            with mmap.mmap(-1, size) as aligned:
                got = os.preadv(fd, [aligned], start)
                return aligned[before_bytes : min(got, before_bytes + length)]
        finally:
            os.close(fd)

    def read_again(self, offset: int, length: int) -> bytes:
        """Like `read_uncached`, for a range that may have been misread. Drop its cached pages.

        A write to a part of a wrong page would take the rest to the disk.
        """
        self.forget_folios(offset, length)
        data = self.read_uncached(offset, length)
        self.forget_folios(offset, length)  # the read has made dirty pages clean
        return data

    def forget_cached(self, offset: int = 0, length: int = 0) -> None:
        """Drop clean pages from the cache, so that later reads go to the disk. By default all.

        If writeback failed under an earlier process, the kernel has marked the affected pages
        clean. It serves them as if they were on the disk, and syncs on a new descriptor succeed.
        Dirty pages stay in the cache.
        """
        retrying(os.posix_fadvise, self._fd, offset, length, os.POSIX_FADV_DONTNEED)

    def forget_folios(self, offset: int, length: int) -> None:
        """Like `forget_cached`, for the whole folios that hold a range. Linux drops no part."""
        start, end = offset - offset % FOLIO_BYTES_MAX, offset + length
        self.forget_cached(start, end + -end % FOLIO_BYTES_MAX - start)

    def punch(self, offset: int, length: int) -> None:
        """Zero exactly this range, and deallocate as much of it as possible.

        If `keeps_space` is set, nothing is deallocated, so a later write there needs no free space.
        """
        self._zero(offset, length, may_punch=not self.keeps_space)

    @property
    def hole_unit_bytes(self) -> int:
        """What a range must be aligned to, so that one fallocate does all of `punch`. Or 0."""
        if self.kind is not BackingKind.FILE or self.keeps_space or not self._zeroer.can_punch:
            return 0
        # In direct mode, whole blocks have no dirty pages that would have to be written first.
        return 0 if self.direct is None else self.lost.block_bytes

    def zero(self, offset: int, length: int) -> None:
        """Zero exactly this range, and keep it allocated."""
        self._zero(offset, length, may_punch=False)

    def _zero(self, offset: int, length: int, *, may_punch: bool) -> None:
        assert offset >= 0 and length >= 0 and offset + length <= self.size_bytes
        if (saver := self.saver) is not None:
            saver.save(offset, length, True)
        self._checks.refuse_to_fill_up(offset, length)
        if length:
            self.written_offsets.append(offset)
            retrying(partial(self._zeroer.zero, offset, length, may_punch=may_punch), on=may_pass)

    def zero_new_space(self, offset: int, length: int) -> None:
        """Zero a range behind `size_bytes`, which the volume is about to grow into."""
        assert offset >= self.size_bytes
        write = partial(write_all, self._fd) if self.direct is None else self.direct.write
        is_device, unit_bytes = self.kind is BackingKind.BLOCK, self._zeroer.unit_bytes
        zeroer = Zeroer(self._fd, write, device=is_device, unit_bytes=unit_bytes)
        zeroer.zero(offset, length, may_punch=self.takes_space_back())

    def zeroes_fast(self) -> bool:
        """Return whether `punch` is known to be faster than writing zeroes. Changes no data."""
        if self.kind is BackingKind.BLOCK or self.keeps_space or not self._zeroer.can_punch:
            return False
        if not self._has_punched:
            # Probe past the end of the file, where no data can be lost. A filesystem without holes
            # rejects the call there too.
            end = max(self.size_bytes, os.fstat(self._fd).st_size)
            self._zeroer.can_punch = fallocate.punch_hole(self._fd, end, PIECE_BYTES)
            self._has_punched = True
        return self._zeroer.can_punch

    def takes_space_back(self) -> bool:
        """Return whether `punch` frees space.

        If it does not, `punch` may fall back to writing zeroes. That can take a long time and can
        fill up thinly provisioned storage.
        """
        if self.kind is BackingKind.BLOCK:
            return self._zeroer.can_punch
        try:
            return self.zeroes_fast()
        except OSError:
            return True  # `punch` will hit the same error and report it

    def prefetch(self, offset: int, length: int) -> None:
        """Ask the kernel to read ahead, which it may decline. Raises OSError like `preadv`."""
        self._checks.refuse_old_data()
        if self.direct is None:
            with contextlib.suppress(OSError):
                os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_WILLNEED)

    def reserve(self, offset: int, length: int) -> bool:
        """Allocate the range's blocks without changing its content.

        Returns False if the backing does not support that. Raises OSError (see `NO_SPACE`).
        """
        assert offset >= 0 and length > 0 and offset + length <= self.size_bytes
        if self.kind is not BackingKind.FILE:
            return False
        return retrying(fallocate.reserve, self._fd, offset, length, on=may_pass)

    def probe_space(self, offset: int, length: int) -> None:
        """Raise OSError (see `NO_SPACE`) if a write of this range would find no space."""
        self.reserve(offset, length)
        if not self.can_share:
            return
        # An allocated block may need a copy, so only a new allocation shows that there is space.
        flags = os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC
        try:
            fd = os.open(os.path.dirname(self.path), flags, 0o600)
            try:
                fallocate.reserve(fd, 0, min(length, PIECE_BYTES) + PIECE_BYTES)
            finally:
                os.close(fd)
        except OSError as error:
            if is_no_space(error):  # any other error says nothing about the backing
                raise

    def next_data(self, offset: int) -> tuple[int, int] | None:
        """Return the first range (start, end) at or after `offset` that may hold data, or None.

        Everything between `offset` and `start` is a hole and reads as zeroes. If holes cannot be
        detected, everything counts as data. Raises OSError.
        """
        return self._look_for_data(next_data, offset)

    def next_data_now(self, offset: int) -> tuple[int, int] | None:
        """Like `next_data`, but do not block. Data in the page cache may be reported as a hole."""
        return self._look_for_data(next_data_now, offset)

    def next_data_unchanged(self, offset: int) -> tuple[int, int] | None:
        """Like `next_data`, also after a writeback error. See `UnchangedBlocks`."""
        return self._look_for_data(next_data, offset, is_unchanged=True)

    def _look_for_data(
        self, look: FindData, offset: int, *, is_unchanged: bool = False
    ) -> tuple[int, int] | None:
        if offset >= self.size_bytes:
            return None
        found = retrying(look, self._fd, self.size_bytes, offset)
        if not is_unchanged and (found is None or found[0] > offset):
            self._checks.refuse_old_data()
        if found is None or found[0] >= self.size_bytes:
            return None  # a larger backing may hold data past the end of the volume
        return found[0], min(found[1], self.size_bytes)

    def set_size(self, size_bytes: int) -> None:
        """Set the size of a newly created file and sync it. The whole file is a hole."""
        os.ftruncate(self._fd, size_bytes)
        with final_failure():
            os.fsync(self._fd)
        self._checks.size_bytes = size_bytes

    def write_tag(self, tag: str) -> None:
        """Store the id durably in the file's extended attribute, if the backing supports one."""
        if self.kind is BackingKind.BLOCK:
            return
        try:
            os.setxattr(self._fd, TAG_ATTRIBUTE, tag.encode("ascii"))
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EPERM, errno.ENOSPC):
                raise
            return
        with final_failure():
            os.fsync(self._fd)

    def stamp(self) -> Stamp:
        """Return the stamp that identifies this backing."""
        return stamp_of(self._fd, self.size_bytes)


def stamp_of(file: int | str, size_bytes: int = 0) -> Stamp:
    """Return the stamp of a descriptor or a path. It takes no lock. Raises OSError."""
    status = os.stat(file)
    if stat.S_ISBLK(status.st_mode):
        serial = block_identity(status.st_rdev)
        return Stamp(BackingKind.BLOCK, size_bytes, device=status.st_rdev, serial=serial)
    tag, taggable = "", True
    try:
        raw = retrying(os.getxattr, file, TAG_ATTRIBUTE, is_brief=True, on=may_pass)
        tag = raw.decode("ascii", "replace")
    except OSError as error:
        if lacks_resources(error):
            raise
        if error.errno != errno.ENODATA:
            taggable = False
    return Stamp(
        BackingKind.FILE,
        size_bytes,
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
    """Return whether another process holds the backing, without reading any data."""
    try:
        Backing.open(path, name, wait=False).close()
    except OSError:
        return False  # `open_replica` will report the error
    except ReplError as error:
        return error.code == "BACKING_IN_USE"
    return False


def write_out(path: str) -> None:
    """Start writeback of the dirty pages of a file or device that is about to be adopted.

    This can take minutes. Doing it first leaves the adoption little to wait for. It does not check
    for writeback errors, because that would consume an error that the later sync must see.
    """
    with contextlib.suppress(OSError):  # the adoption will report the error
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)


class UnchangedBlocks:
    """A reader of blocks that were not written since a successful sync, as a snapshot saves them.

    A later writeback error has lost none of them, so it fails no read.
    """

    def __init__(self, backing: Backing) -> None:
        self._backing = backing

    @property
    def size_bytes(self) -> int:
        return self._backing.size_bytes

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        self._backing.preadv_unchanged(buffers, offset)

    def read_again(self, offset: int, length: int) -> bytes:
        return self._backing.read_again(offset, length)

    def end_reads(self) -> None:
        if self._backing.was_truncated():
            self._backing.refuse_if_cut_short()

    def next_data(self, offset: int) -> tuple[int, int] | None:
        return self._backing.next_data_unchanged(offset)
