"""The payload of SNAPSHOT_DATA: runs of blocks, each with a header and, unless zeroes, its data."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from repl.disk.delta.delta import Piece
from repl.disk.delta.format import BLOCK_BYTES, PAGE_BLOCKS, ZERO_BLOCK

_RUN: Final = struct.Struct(">QI?")  # first block, count, whether the data follows
#: The most that one block adds to a payload.
BYTES_PER_BLOCK_MAX: Final = _RUN.size + BLOCK_BYTES
#: The most blocks in one payload, zeroes included.
BLOCKS_MAX: Final = 8 * PAGE_BLOCKS


def split(first: int, data: bytes) -> Iterator[tuple[int, int, bytes | None]]:
    """Split whole blocks into runs (first block, count, data). The data is None for zeroes."""
    blocks = (data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))
    for is_zeroes, group in groupby(blocks, key=ZERO_BLOCK.__eq__):
        run = list(group)
        yield first, len(run), None if is_zeroes else b"".join(run)
        first += len(run)


def encode(first: int, data: bytes) -> bytes:
    runs = split(first, data)
    return b"".join(_RUN.pack(at, count, own is not None) + (own or b"") for at, count, own in runs)


def decode(payload: bytes, block_count: int) -> list[Piece]:
    """Return the pieces (first block, data) in a payload from the peer.

    Raises OSError if the payload is invalid, or reaches beyond `block_count`.
    """
    pieces: list[Piece] = []
    view, at, total = memoryview(payload), 0, 0
    while at + _RUN.size <= len(view):
        first, count, has_data = _RUN.unpack_from(view, at)
        start, total = at + _RUN.size, total + count
        at = start + has_data * count * BLOCK_BYTES
        if first + count > block_count or total > BLOCKS_MAX:
            at = -1
            break
        pieces.append((first, view[start:at] if has_data else bytes(count * BLOCK_BYTES)))
    if at != len(view):
        raise OSError(errno.EPROTO, "the peer has sent invalid blocks")
    return pieces
