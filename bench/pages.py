"""Gives every backing file the same shape in the page cache, and keeps it there.

A kernel with large folios (ext4 since Linux 6.16) caches what was written in pieces of 1 MiB in
units of up to 1 MiB, and a later write of 4 KiB then walks all buffers of its unit: 30 µs instead
of 3 on Linux 6.18. Contenders cut writes into pieces of different sizes, so who fills a file
decides what its next writes cost. Hence this fills them all, in pieces of 4 KiB, with the zeroes
that are there.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import machine

PIECE_BYTES = 4096
#: What is left for the contenders themselves beside their locked volumes.
SPARE_BYTES = 2 << 30
#: Linux's numbers, which the mmap module does not export.
MAP_LOCKED, PROT_NONE = 0x2000, 0


def populate(path: Path) -> None:
    """Write zeroes over a whole file of zeroes, page by page."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    zeroes = bytes(PIECE_BYTES)
    try:
        for offset in range(0, os.fstat(fd).st_size, PIECE_BYTES):
            os.pwrite(fd, zeroes, offset)
    finally:
        os.close(fd)


def write_out(paths: Sequence[Path], *, then_forget: bool = False) -> float:
    """Sync the files side by side, and return the seconds that took. Optionally uncache them."""

    def one(path: Path) -> None:
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            if then_forget:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    begun_s = time.monotonic()
    with ThreadPoolExecutor() as threads:
        list(threads.map(one, paths))
    return time.monotonic() - begun_s


def cannot_hold(size_bytes: int) -> str:
    """Return why files of this size in all cannot be `held`, or nothing."""
    if machine.available_bytes() < size_bytes + SPARE_BYTES:
        return "too little memory is available"
    try:
        # Without access nothing is allocated, but it counts against the limit.
        mmap.mmap(-1, size_bytes or PIECE_BYTES, mmap.MAP_PRIVATE | MAP_LOCKED, PROT_NONE).close()
    except (BlockingIOError, PermissionError):
        return "ulimit -l is too low"
    return ""


@contextlib.contextmanager
def held(path: Path) -> Iterator[None]:
    """Keep a file in the page cache during the block. Raises OSError: ask `cannot_hold` first.

    Some machines take cached pages away that were not used for a few seconds, with memory to spare
    (`pgsteal_proactive` in /proc/vmstat). Whoever had waited longest for its sample would then be
    measured reading from the disk, at a tenth of its speed.
    """
    flags = mmap.MAP_SHARED | MAP_LOCKED
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, flags, mmap.PROT_READ):
        yield
