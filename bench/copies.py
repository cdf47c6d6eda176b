"""Whether two copies of a volume are the same, byte for byte; holes count as zeroes."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

CHUNK_BYTES = 1 << 20
#: So many chunks are asked of the disk at once.
CHUNKS_AHEAD = 256


def data_ranges(fd: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of everything in the file that is not a hole."""
    offset, size = 0, os.fstat(fd).st_size
    while offset < size:
        try:
            start = os.lseek(fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        offset = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, offset


def chunks(fd: int) -> Iterator[tuple[int, int]]:
    """Yield (offset, count) of the file's data, in pieces of CHUNK_BYTES at most."""
    for start, end in data_ranges(fd):
        for offset in range(start, end, CHUNK_BYTES):
            yield offset, min(CHUNK_BYTES, end - offset)


def first_difference(one: Path, other: Path) -> int | None:
    """Return an offset at which two files differ (of a block of 1 MiB), None if nowhere.

    Files of different size differ at the end of the shorter one.
    """
    with one.open("rb") as first, other.open("rb") as second:
        sizes = [os.fstat(file.fileno()).st_size for file in (first, second)]
        if sizes[0] != sizes[1]:
            return min(sizes)
        fds = first.fileno(), second.fileno()
        remaining = itertools.chain(*map(chunks, fds))
        while batch := list(itertools.islice(remaining, CHUNKS_AHEAD)):
            # Scattered blocks that have left the page cache take minutes when read one by one.
            for fd, (offset, count) in itertools.product(fds, batch):
                os.posix_fadvise(fd, offset, count, os.POSIX_FADV_WILLNEED)
            for offset, count in batch:
                if os.pread(fds[0], count, offset) != os.pread(fds[1], count, offset):
                    return offset
    return None
