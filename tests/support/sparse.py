"""Large sparse images, handled by their blocks of data so that the holes cost no time."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

BLOCK_BYTES = 4096
ZEROES = bytes(BLOCK_BYTES)


def read_blocks(path: Path) -> dict[int, bytes]:
    """Return the blocks of a file that are not all zeroes, by their numbers."""
    with path.open("rb", buffering=0) as image:
        fd = image.fileno()
        return {
            number: block
            for number in _allocated(fd)
            if (block := os.pread(fd, BLOCK_BYTES, number * BLOCK_BYTES)) != ZEROES
        }


def write_blocks(path: Path, size_bytes: int, blocks: Mapping[int, bytes]) -> None:
    """Make a file hold these blocks and holes. An existing one keeps its inode and attributes."""
    with path.open("wb", buffering=0) as image:
        image.truncate(size_bytes)
        for number, block in blocks.items():
            os.pwrite(image.fileno(), block, number * BLOCK_BYTES)
        os.fsync(image.fileno())


def differing(first: Mapping[int, bytes], second: Mapping[int, bytes]) -> list[int]:
    """Return the numbers of the blocks in which two results of `read_blocks` differ."""
    return sorted(n for n in {*first, *second} if first.get(n) != second.get(n))


def _allocated(fd: int) -> Iterator[int]:
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield from range(start // BLOCK_BYTES, -(-end // BLOCK_BYTES))
