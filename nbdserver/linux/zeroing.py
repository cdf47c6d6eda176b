"""Stepwise zeroing of a file range, by the cheapest method that the file system offers.

It tries fallocate(2), and falls back to writing zeroes. Each step blocks on the disk, so run it in
a thread. Other work can run between steps. No byte outside the range is changed.
"""

from __future__ import annotations

import errno
import os
import stat
from enum import Enum, auto
from pathlib import Path
from typing import Final

from nbdserver.disk.direct import DirectIo
from nbdserver.linux.fallocate import (
    FALLOC_FL_KEEP_SIZE,
    FALLOC_FL_PUNCH_HOLE,
    FALLOC_FL_ZERO_RANGE,
    fallocate,
)
from nbdserver.linux.holes import file_system_magic
from nbdserver.linux.writeback import write_range_out

# The alignment for zeroing a block device without writing. Every sector size divides it.
DEVICE_GRANULARITY_BYTES: Final = 4096
#: The most bytes that one step covers: with fallocate, which changes metadata, and with writes.
FALLOCATE_STEP_BYTES: Final = 1 << 30
WRITE_STEP_BYTES: Final = 16 << 20

FUSE_MAGIC: Final = 0x65735546

_ZEROES: Final = bytes(1 << 20)
_NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
_UNSUPPORTED: Final = frozenset(
    (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV, errno.EPERM)
)


class ZeroMode(Enum):
    """The result that a `Zeroing` must achieve."""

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


class Zeroing:
    """One operation that zeroes or trims `length` bytes at `offset`.

    Without `may_punch` the range stays allocated.

    On a block device and with `direct`, fallocate is used only for whole multiples of
    `DEVICE_GRANULARITY_BYTES`. The unaligned edges are written, or left alone for a trim.

    `ZeroMode.FAST_ZEROES` always fails on a block device, because even trying is unsafe. Linux
    drops the range's dirty pages before it finds out that the device has no fast method.
    """

    def __init__(
        self,
        descriptor: int,
        offset: int,
        length: int,
        zero_mode: ZeroMode,
        *,
        may_punch: bool,
        device: bool,
        direct: DirectIo | None = None,
    ) -> None:
        unit = DEVICE_GRANULARITY_BYTES if device or direct else 1
        self._direct = direct
        end = offset + length
        self._descriptor = descriptor
        self._device = device
        self._zero_mode = zero_mode
        #: After each step, the range is finished up to this offset.
        self.position = -(-offset // unit) * unit
        self._end = end // unit * unit
        self._edges = [(offset, self.position), (self._end, end)]
        if self.position >= self._end:
            self.position = self._end = offset
            self._edges = [(offset, end)]
        self._changed = False
        self._modes = [FALLOC_FL_PUNCH_HOLE] if may_punch else []
        if (
            zero_mode is not ZeroMode.TRIM
        ):  # ZERO_RANGE frees no space, so a trim gains nothing from it
            self._modes.append(FALLOC_FL_ZERO_RANGE)
        if device and zero_mode is ZeroMode.FAST_ZEROES:
            self._modes = []

    def step(self) -> bool:
        """Process the next part of the range. Return True when the whole range is finished.

        Raises OSError, after which any part of the range may have been zeroed. The exception is
        ENOTSUP for `ZeroMode.FAST_ZEROES`, which means that nothing was changed.
        """
        if self._zero_mode is ZeroMode.ZEROES:
            self._write_edges()
        if self.position < self._end:
            self._next_part()
        elif self._zero_mode is ZeroMode.FAST_ZEROES:
            raise OSError(
                errno.ENOTSUP, "no part of the range can be zeroed faster than by writing"
            )
        if self._zero_mode is ZeroMode.FAST_ZEROES:
            # Write the edges only after the fast method has worked: ENOTSUP must change nothing.
            self._write_edges()
        return self.position >= self._end

    def _write_edges(self) -> None:
        edges, self._edges = self._edges, []
        for start, end in edges:
            self._write(start, end - start)

    def _next_part(self) -> None:
        while self._modes:
            length = min(self._end - self.position, FALLOCATE_STEP_BYTES)
            mode = self._modes[0] | FALLOC_FL_KEEP_SIZE
            # fallocate first drops the range's cached pages, so write them back beforehand.
            # Otherwise an error would expose the disk's old data. So would a power loss, even after
            # a concurrent sync that succeeded because it found no dirty pages.
            write_range_out(self._descriptor, self.position, length)
            allocated = False
            try:
                if not self._device and self._modes[0] == FALLOC_FL_ZERO_RANGE:
                    # Allocate first, so that a lack of space shows before any data is changed.
                    fallocate(self._descriptor, FALLOC_FL_KEEP_SIZE, self.position, length)
                    allocated = True
                fallocate(self._descriptor, mode, self.position, length)
            except OSError as error:
                if allocated and error.errno in _NO_SPACE:
                    # Only the metadata lacked space. The data blocks are allocated, so fall back to
                    # writing zeroes into them.
                    self._changed = True
                elif error.errno not in _UNSUPPORTED:
                    raise
                del self._modes[0]
            else:
                self.position += length
                self._changed = True
                return
        if self._zero_mode is ZeroMode.FAST_ZEROES and not self._changed:
            raise OSError(errno.ENOTSUP, "fast zeroing is not supported for this file")
        if self._zero_mode is ZeroMode.TRIM:
            self.position = self._end
            return
        length = min(self._end - self.position, WRITE_STEP_BYTES)
        self._write(self.position, length)
        self.position += length

    def _write(self, offset: int, length: int) -> None:
        if self._direct is None:
            write_zeroes(self._descriptor, offset, length)
        else:
            self._direct.write([bytes(length)], offset)


def write_zeroes(descriptor: int, offset: int, length: int) -> None:
    """Write `length` zeroes at `offset`, a mebibyte at a time. Raises OSError."""
    while length > 0:
        piece = _ZEROES if length >= len(_ZEROES) else memoryview(_ZEROES)[:length]
        written = os.pwrite(descriptor, piece, offset)
        offset += written
        length -= written
