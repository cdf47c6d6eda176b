"""Whether two copies of a volume are the same, byte for byte; holes count as zeroes."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.processes import ContenderBroke

CHUNK_BYTES = 1 << 20
#: Scattered blocks take minutes when they are read one by one.
READERS = 8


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


def require_equal(backings: Iterable[Path]) -> None:
    """Raise ContenderBroke unless all these files have the same content."""
    first, *others = backings
    for other in others:
        if (offset := first_difference(first, other)) is not None:
            raise ContenderBroke(f"{first} and {other} differ at offset {offset}")


def first_difference(one: Path, other: Path) -> int | None:
    """Return an offset at which two files differ (of a block of 1 MiB), None if nowhere.

    Files of different size differ at the end of the shorter one.
    """
    with one.open("rb") as first, other.open("rb") as second:
        fds = first.fileno(), second.fileno()
        sizes = [os.fstat(fd).st_size for fd in fds]
        if sizes[0] != sizes[1]:
            return min(sizes)
        chunks = {
            (offset, min(CHUNK_BYTES, end - offset))
            for fd in fds
            for start, end in data_ranges(fd)
            for offset in range(start, end, CHUNK_BYTES)
        }
        for fd in fds:
            # Filling the page cache takes five times as long as the comparison.
            with contextlib.suppress(OSError):
                fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)

        def differences(share: list[tuple[int, int]]) -> list[int]:
            with mmap.mmap(-1, CHUNK_BYTES) as buffer:

                def read(fd: int, offset: int, count: int) -> bytes:
                    whole_pages = memoryview(buffer)[: count + -count % mmap.PAGESIZE]
                    return buffer[: os.preadv(fd, [whole_pages], offset)]

                return [at for at, n in share if read(fds[0], at, n) != read(fds[1], at, n)]

        ordered = sorted(chunks)
        with ThreadPoolExecutor(READERS) as threads:
            found = threads.map(differences, [ordered[n::READERS] for n in range(READERS)])
            return min((offset for share in found for offset in share), default=None)
