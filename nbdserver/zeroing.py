"""Make a range of a file read as zeroes, by the cheapest way the file system offers, in steps.

Owns the calls of fallocate(2), which Python does not wrap, and the fallback that writes. A step
blocks for as long as the disk takes, so it belongs into a thread; between two steps others get
their turn. Never touches a byte outside the range.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from enum import Enum, auto
from pathlib import Path
from typing import Final

from nbdserver.holes import file_system_magic
from nbdserver.lost_writes import write_range_out

FALLOC_FL_KEEP_SIZE: Final = 0x01
FALLOC_FL_PUNCH_HOLE: Final = 0x02
FALLOC_FL_ZERO_RANGE: Final = 0x10

# The unit in which a block device can be zeroed without writing; every sector size divides it.
DEVICE_GRANULARITY_BYTES: Final = 4096
#: One step: an operation on the file system's records, or so many bytes written.
FALLOCATE_STEP_BYTES: Final = 1 << 30
WRITE_STEP_BYTES: Final = 16 << 20

FUSE_MAGIC: Final = 0x65735546

_ZEROES: Final = bytes(1 << 20)
_NO_ROOM: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
_NOT_POSSIBLE_HERE: Final = frozenset(
    (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV, errno.EPERM)
)

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_libc.fallocate.restype = ctypes.c_int


class Aim(Enum):
    """What has to be reached."""

    ZEROES = auto()  # zeroes, whatever it costs
    FAST_ZEROES = auto()  # zeroes, or nothing at all if that would cost as much as writing them
    TRIM = auto()  # space given back as far as possible, which is a hint and no duty


def fallocate(descriptor: int, mode: int, offset: int, length: int) -> None:
    """fallocate(2). Raises OSError."""
    while _libc.fallocate(descriptor, mode, offset, length):
        error = ctypes.get_errno()
        if error != errno.EINTR:
            raise OSError(error, os.strerror(error))


def punching_zeroes(descriptor: int) -> bool:
    """Return whether a punched hole is sure to read as zeroes in this file or device.

    It is not on FUSE: nbdfuse, for one, sends a TRIM, which its server may ignore. A loop device
    passes the request on to its file.
    """
    status = os.fstat(descriptor)
    if not stat.S_ISBLK(status.st_mode):
        return file_system_magic(descriptor) != FUSE_MAGIC
    number = f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
    return _device_punches_zeroes(Path("/sys/dev/block", number).resolve())


def _device_punches_zeroes(device: Path) -> bool:
    """As `punching_zeroes` for a device's folder in sysfs, and for all devices below it."""
    if (device / "partition").exists():
        device = device.parent
    if not (device / "loop").exists():
        return all(_device_punches_zeroes(each.resolve()) for each in device.glob("slaves/*"))
    try:
        name = (device / "loop" / "backing_file").read_bytes().removesuffix(b"\n")
        descriptor = os.open(name, os.O_PATH | os.O_CLOEXEC)
        try:
            return punching_zeroes(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return False  # The file is deleted or out of reach, so its filesystem is unknown.


class Zeroing:
    """`length` bytes from `offset` on their way to zero; without `may_punch` they stay allocated.

    A device can be asked only for whole multiples of `DEVICE_GRANULARITY_BYTES`; the edges are
    written (or, for a trim, left). It has no fast way that can be tried: before Linux finds out
    that the device knows none, it drops what was written there and is not on the disk yet.
    """

    def __init__(
        self, descriptor: int, offset: int, length: int, aim: Aim, *, may_punch: bool, device: bool
    ) -> None:
        unit = DEVICE_GRANULARITY_BYTES if device else 1
        end = offset + length
        self._descriptor = descriptor
        self._device = device
        self._aim = aim
        #: After a step, everything before it is done.
        self.position = -(-offset // unit) * unit
        self._end = end // unit * unit
        self._edges = [(offset, self.position), (self._end, end)]
        if self.position >= self._end:
            self.position = self._end = offset
            self._edges = [(offset, end)]
        self._changed = False
        self._modes = [FALLOC_FL_PUNCH_HOLE] if may_punch else []
        if aim is not Aim.TRIM:  # which gains nothing by it
            self._modes.append(FALLOC_FL_ZERO_RANGE)
        if device and aim is Aim.FAST_ZEROES:
            self._modes = []

    def step(self) -> bool:
        """Do the next part; True once nothing is left to do.

        Raises OSError; then any part of the range may be zero, but for ENOTSUP of FAST_ZEROES,
        which has changed nothing.
        """
        if self._aim is Aim.ZEROES:
            self._write_edges()
        if self.position < self._end:
            self._next_part()
        elif self._aim is Aim.FAST_ZEROES:
            raise OSError(errno.ENOTSUP, "nothing of it can be zeroed faster than by writing")
        if self._aim is Aim.FAST_ZEROES:
            # Not before it is known that the way is fast.
            self._write_edges()
        return self.position >= self._end

    def _write_edges(self) -> None:
        edges, self._edges = self._edges, []
        for start, end in edges:
            write_zeroes(self._descriptor, start, end - start)

    def _next_part(self) -> None:
        while self._modes:
            length = min(self._end - self.position, FALLOCATE_STEP_BYTES)
            mode = self._modes[0] | FALLOC_FL_KEEP_SIZE
            # Linux drops what is cached of it first. An error would leave what the disk had before,
            # and so would a power loss, though a sync that runs meanwhile found nothing to write.
            write_range_out(self._descriptor, self.position, length)
            has_room = False
            try:
                if not self._device and self._modes[0] == FALLOC_FL_ZERO_RANGE:
                    # Whether there is room is found out before.
                    fallocate(self._descriptor, FALLOC_FL_KEEP_SIZE, self.position, length)
                    has_room = True
                fallocate(self._descriptor, mode, self.position, length)
            except OSError as error:
                if has_room and error.errno in _NO_ROOM:
                    # For its records only: the blocks are there, and are written.
                    self._changed = True
                elif error.errno not in _NOT_POSSIBLE_HERE:
                    raise
                del self._modes[0]
            else:
                self.position += length
                self._changed = True
                return
        if self._aim is Aim.FAST_ZEROES and not self._changed:
            raise OSError(errno.ENOTSUP, "there is no fast way to zero here")
        if self._aim is Aim.TRIM:
            self.position = self._end
            return
        length = min(self._end - self.position, WRITE_STEP_BYTES)
        write_zeroes(self._descriptor, self.position, length)
        self.position += length


def write_zeroes(descriptor: int, offset: int, length: int) -> None:
    """Write `length` zeroes at `offset`, a mebibyte at a time. Raises OSError."""
    while length > 0:
        piece = _ZEROES if length >= len(_ZEROES) else memoryview(_ZEROES)[:length]
        written = os.pwrite(descriptor, piece, offset)
        offset += written
        length -= written
