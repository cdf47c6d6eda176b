"""Blocking reads and writes through the page cache that continue after a short transfer."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence

Buffer = bytes | bytearray | memoryview


class TransferFailed(OSError):
    """A failed transfer. `at` is the offset of the first byte that was not transferred."""

    def __init__(self, error: OSError, at: int) -> None:
        super().__init__(error.errno, error.strerror)
        self.at = at


def read_all(descriptor: int, buffer: bytearray | memoryview, offset: int) -> None:
    """Fill the buffer. Raises TransferFailed, also at the end of the file."""
    rest = memoryview(buffer)
    try:
        while rest:
            count = os.preadv(descriptor, (rest,), offset)
            if not count:
                raise OSError(errno.EIO, "the file is shorter than when it was opened")
            rest, offset = rest[count:], offset + count
    except OSError as error:
        raise TransferFailed(error, offset) from error


def write_all(descriptor: int, buffers: Sequence[Buffer], offset: int) -> None:
    """Write at most IOV_MAX buffers consecutively. Raises TransferFailed."""
    position = offset
    try:
        if len(buffers) > 1:
            position += os.pwritev(descriptor, buffers, offset)
        for buffer in buffers:
            start, offset = offset, offset + len(buffer)
            while position < offset:
                rest = buffer if position == start else memoryview(buffer)[position - start :]
                position += os.pwrite(descriptor, rest, position)
    except OSError as error:
        raise TransferFailed(error, position) from error
