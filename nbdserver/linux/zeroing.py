"""Stepwise zeroing of a file range, by the cheapest method that the file system offers.

It tries fallocate(2), and falls back to writing zeroes. Each step blocks on the disk, so run it in
a thread. Other work can run between steps. No byte outside the range is changed.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import Final

from nbdserver.linux import fallocate
from nbdserver.linux.holes import file_system_magic
from nbdserver.linux.transfers import Buffer
from nbdserver.linux.writeback import write_range_out

# The alignment for zeroing a block device without writing. Every sector size divides it.
DEVICE_GRANULARITY_BYTES: Final = 4096
#: The most bytes that one step covers: with fallocate, which changes metadata, and with writes.
FALLOCATE_STEP_BYTES: Final = 1 << 30
WRITE_STEP_BYTES: Final = 16 << 20

FUSE_MAGIC: Final = 0x65735546

_ZEROES: Final = bytes(1 << 20)
_NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
#: fallocate(2) refuses this call, though it may accept another.
_REFUSED: Final = frozenset((errno.EINVAL, errno.EPERM))

#: Writes the buffers at an offset, completely.
Write = Callable[[Sequence[Buffer], int], None]


class ZeroMode(Enum):
    """The result that a zeroing must achieve."""

    ZEROES = auto()  # zero the range, by writing if necessary
    FAST_ZEROES = auto()  # zero the range, or change nothing if that is as slow as writing
    TRIM = auto()  # free as much space as possible; only a hint, so doing nothing is allowed


def is_on_fuse(descriptor: int) -> bool:
    """Return whether this is a file of a FUSE filesystem."""
    is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
    return is_file and file_system_magic(descriptor) == FUSE_MAGIC


def punching_zeroes(descriptor: int) -> bool:
    """Return whether a punched hole is guaranteed to read as zeroes in this file or device.

    FUSE gives no such guarantee: nbdfuse, for example, sends a TRIM, which its server may ignore. A
    loop device passes the request on to its backing file, so that file is checked.
    """
    status = os.fstat(descriptor)
    if not stat.S_ISBLK(status.st_mode):
        return file_system_magic(descriptor) != FUSE_MAGIC
    number = f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
    return _device_punches_zeroes(Path("/sys/dev/block", number).resolve())


def _device_punches_zeroes(device: Path) -> bool:
    """Apply `punching_zeroes` to a device's sysfs directory and to all devices below it."""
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


class Zeroer:
    """The zeroing of one open file. It remembers which methods the file does not support.

    fallocate is used only for whole multiples of `unit_bytes`. The edges go to `write`, or are left
    alone for a trim.
    """

    def __init__(self, descriptor: int, write: Write, *, device: bool, unit_bytes: int) -> None:
        self._descriptor = descriptor
        self._write = write
        self._device = device
        self.unit_bytes = unit_bytes
        self.can_punch = True
        self._can_zero_range = True

    def zero(self, offset: int, length: int, *, may_punch: bool) -> None:
        """Zero the range with all of its `steps`."""
        for _position in self.steps(offset, length, ZeroMode.ZEROES, may_punch=may_punch):
            pass

    def steps(self, offset: int, length: int, mode: ZeroMode, *, may_punch: bool) -> Iterator[int]:
        """Zero or trim a range. Between two steps, yield the offset up to which it is finished.

        Without `may_punch` the range stays allocated.

        Raises OSError, after which any part of the range may have been zeroed. The exception is
        ENOTSUP for `ZeroMode.FAST_ZEROES`, which means that nothing was changed.
        """
        unit = self.unit_bytes
        start, end = -(-offset // unit) * unit, (offset + length) // unit * unit
        if start >= end:
            if mode is ZeroMode.FAST_ZEROES:
                text = "no part of the range can be zeroed faster than by writing"
                raise OSError(errno.ENOTSUP, text)
            if mode is ZeroMode.ZEROES:
                write_zeroes(self._write, offset, length)
            return
        position, must_write = start, False
        while True:
            count = min(end - position, FALLOCATE_STEP_BYTES)
            must_write = must_write or not self._fallocate(position, count, mode, may_punch)
            if must_write:
                if mode is ZeroMode.TRIM:
                    return
                count = min(count, WRITE_STEP_BYTES)
                write_zeroes(self._write, position, count)
            if position == start and mode is not ZeroMode.TRIM:
                # The range has changed, so it is too late to refuse a fast zeroing.
                mode = ZeroMode.ZEROES
                write_zeroes(self._write, offset, start - offset)
                write_zeroes(self._write, end, offset + length - end)
            position += count
            if position == end:
                return
            yield position

    def _fallocate(self, offset: int, length: int, mode: ZeroMode, may_punch: bool) -> bool:
        """Zero whole units with fallocate. Return False if they are left to the caller."""
        is_fast = mode is ZeroMode.FAST_ZEROES
        punches = may_punch and self.can_punch
        # ZERO_RANGE frees no space, so a trim gains nothing from it.
        zeroes = mode is not ZeroMode.TRIM and self._can_zero_range
        # On a device, even an attempt at a fast zeroing is unsafe. Linux drops the range's dirty
        # pages before it finds out that the device has no fast method.
        if (punches or zeroes) and not (is_fast and self._device):
            # fallocate first drops the range's cached pages, so write them back beforehand.
            # Otherwise an error would expose the disk's old data. So would a power loss, even after
            # a concurrent sync that succeeded because it found no dirty pages.
            write_range_out(self._descriptor, offset, length)
            if punches and self._punch(offset, length):
                return True
            is_reserved = False
            try:
                if zeroes and not self._device:
                    # Allocate first, so that a lack of space shows before any data is changed.
                    is_reserved = fallocate.reserve(self._descriptor, offset, length)
                if zeroes and (is_reserved or not is_fast):
                    if fallocate.zero_range(self._descriptor, offset, length):
                        return True
                    self._can_zero_range = False
            except OSError as error:
                if is_reserved and error.errno in _NO_SPACE:
                    return False  # Only the metadata lacked space. Writing needs none.
                if error.errno not in _REFUSED:
                    raise
        if is_fast:
            raise OSError(errno.ENOTSUP, "fast zeroing is not supported for this file")
        return False

    def _punch(self, offset: int, length: int) -> bool:
        try:
            if fallocate.punch_hole(self._descriptor, offset, length):
                return True
            self.can_punch = False
        except OSError as error:
            if error.errno not in _REFUSED:
                raise
        return False


def write_zeroes(write: Write, offset: int, length: int) -> None:
    """Write `length` zeroes at `offset`, a mebibyte at a time. Raises OSError."""
    end = offset + length
    for position in range(offset, end, len(_ZEROES)):
        write([memoryview(_ZEROES)[: end - position]], position)
