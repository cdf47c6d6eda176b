"""Reading the structures of an image, whose offsets and lengths may be anything."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from typing import Any, Final

SECTOR_BYTES: Final = 512
_PIECE_ENTRIES: Final = 1 << 16


class Unreadable(Exception):
    """A file cannot give the whole disk. The message completes a sentence that begins with "it"."""


class Unsupported(Unreadable):
    """A file may be whole, but is of a kind that cannot be read or checked."""


class Truncated(Unreadable):
    """A file ends before something that it lists."""

    def __init__(self, size_bytes: int, needed_bytes: int) -> None:
        super().__init__(
            f"is truncated: it has {size_bytes} bytes, and needs at least {needed_bytes}"
        )


class ImageFile:
    """An open file or block device. Each method raises OSError."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.size_bytes = os.lseek(descriptor, 0, os.SEEK_END)

    def read(self, offset: int, length: int) -> bytes:
        """Return as much of a range as the file has."""
        if not 0 <= offset < self.size_bytes:
            return b""
        return os.pread(self.descriptor, min(length, self.size_bytes - offset), offset)

    def require(self, end: int) -> None:
        """Raise Truncated if the file is shorter than `end`."""
        if end > self.size_bytes:
            raise Truncated(self.size_bytes, end)

    def fields(self, layout: str, offset: int) -> tuple[Any, ...]:
        """Return what `struct` unpacks at an offset. Raises Truncated."""
        length = struct.calcsize(layout)
        self.require(offset + length)
        data = self.read(offset, length)
        if len(data) < length:
            raise Truncated(offset + len(data), offset + length)
        return struct.unpack(layout, data)

    def table(self, entry: str, offset: int, count: int) -> Iterator[int]:
        """Yield `count` numbers of a layout such as ">Q". Raises Truncated."""
        entry_bytes = struct.calcsize(entry)
        self.require(offset + count * entry_bytes)
        for first in range(0, count, _PIECE_ENTRIES):
            layout = f"{entry[0]}{min(_PIECE_ENTRIES, count - first)}{entry[1]}"
            yield from self.fields(layout, offset + first * entry_bytes)


def pieces(total: int, piece: int) -> int:
    """Return how many blocks of the size `piece` cover `total`. Raises Unreadable."""
    if not piece:
        raise Unreadable("is damaged: its header gives a block size of 0")
    return -(-total // piece)
