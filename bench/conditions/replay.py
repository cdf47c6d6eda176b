"""A load with trims among its writes. No pattern of fio has that mix, but fio can replay a trace.

The trace has blktrace's binary format, because fio 3.33 skips the trims in its own text format.
"""

from __future__ import annotations

import random
import struct
from pathlib import Path

#: `struct blk_io_trace` of `linux/blktrace_api.h`. Of its fields, only the magic number, the
#: sector, the length and the action are set.
RECORD = struct.Struct("=I12xQII16x")
MAGIC = 0x65617407
SECTOR_BYTES = 512
#: The action "queued", with the categories of a write, and those of a discard.
WRITE = 1 | 1 << 17
TRIM = WRITE | 1 << 29


def write_trace(path: Path, size_bytes: int, block_bytes: int, trim_every: int) -> None:
    """Write one request for each block, in a random order. If `trim_every` is 0, none is a trim."""
    sectors = list(range(0, size_bytes // SECTOR_BYTES, block_bytes // SECTOR_BYTES))
    random.shuffle(sectors)
    with path.open("wb") as trace:
        for number, sector in enumerate(sectors, 1):
            action = TRIM if trim_every and number % trim_every == 0 else WRITE
            trace.write(RECORD.pack(MAGIC, sector, block_bytes, action))


def options(path: Path) -> list[str]:
    """Return the options that make fio's job replay a trace as fast as it can."""
    return [f"--read_iolog={path}", "--replay_no_stall=1", "--replay_redirect=volume"]
