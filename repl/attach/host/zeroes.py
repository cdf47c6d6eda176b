"""Check whether a device reads as all zeroes, and zero it again.

Only the ranges that may hold data are touched (see `data_extents`), because a volume may have
terabytes that were never written. The device is flushed first, so that the server's block status
includes all writes.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Callable, Generator, Iterator
from typing import Final

from repl.system.files import opened

#: (start, length) of parts of a device, in order.
Pieces = Iterator[tuple[int, int]]
#: Given a device's size, yields each range that may hold data.
Extents = Callable[[int], Generator[tuple[int, int], None, None]]
#: Called periodically with the offset reached and the device's size, in bytes.
Progress = Callable[[int, int], None]

PIECE_BYTES: Final = 4 << 20
FIRST_PROGRESS_S: Final = 3.0
PROGRESS_EVERY_S: Final = 10.0
SECTOR_BYTES: Final = 512
#: linux/fs.h; takes the start and the length of a range of whole sectors.
_BLKZEROOUT: Final = 0x127F
_BLKFLSBUF: Final = 0x1261
_RANGE = struct.Struct("=QQ")
_ZEROES: Final = bytes(PIECE_BYTES)


def drop_cache(device: str) -> None:
    """Flush and drop the device's page cache. Raises OSError.

    The cache stays as long as any process has the device open, and other clients of the volume may
    have written since it was filled.
    """
    with opened(device) as descriptor:
        os.fsync(descriptor)
        fcntl.ioctl(descriptor, _BLKFLSBUF)


def first_data(device: str, extents: Extents, progress: Progress) -> int | None:
    """Return the offset of the first non-zero byte, or None. Raises OSError."""
    progress_due_s = time.monotonic() + FIRST_PROGRESS_S
    with _pieces_of(device, os.O_RDONLY, extents) as (descriptor, size_bytes, pieces):
        for offset, length in pieces:
            if time.monotonic() > progress_due_s:
                progress_due_s = time.monotonic() + PROGRESS_EVERY_S
                progress(offset, size_bytes)
            read = os.pread(descriptor, length, offset)
            # The data is not needed again and must not evict other pages from the cache.
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)
            if len(read) < length:
                raise OSError(f"it ends at byte {offset + len(read)}")
            if read != (_ZEROES if length == PIECE_BYTES else bytes(length)):
                return offset + length - len(read.lstrip(b"\0"))
    return None


def zero_out(device: str, extents: Extents) -> None:
    """Make a device read as zeroes again. Raises OSError."""
    with _pieces_of(device, os.O_RDWR, extents) as (descriptor, _, pieces):
        for offset, length in pieces:
            start = offset // SECTOR_BYTES * SECTOR_BYTES
            end = -(-(offset + length) // SECTOR_BYTES) * SECTOR_BYTES
            fcntl.ioctl(descriptor, _BLKZEROOUT, _RANGE.pack(start, end - start))
        os.fsync(descriptor)


@contextlib.contextmanager
def _pieces_of(device: str, flags: int, extents: Extents) -> Iterator[tuple[int, int, Pieces]]:
    """Open a device and yield its descriptor, its size, and the pieces that may hold data."""
    with opened(device, flags) as descriptor:
        os.fsync(descriptor)
        size_bytes = os.lseek(descriptor, 0, os.SEEK_END)
        # Close the generator promptly, also on an error. It may hold an NBD connection, and a
        # connected client prevents a demotion.
        with contextlib.closing(extents(size_bytes)) as found:
            yield descriptor, size_bytes, _pieces(found)


def _pieces(extents: Pieces) -> Pieces:
    for start, length in extents:
        for offset in range(start, start + length, PIECE_BYTES):
            yield offset, min(PIECE_BYTES, start + length - offset)
