"""Cutting trims and zeroings into pieces while snapshots save what they destroy.

The gate, the area and the peer's stream all work in order. So every other write waits for the
zeroings that have entered them, and all of those together are at most one piece.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.outbox import Op
from repl.core.model.write import Write

#: The zeroings in flight cost at most as much as this much data.
PIECE_BYTES = 1 << 20
#: Each part with data costs frames and calls. A piece has at most this many.
PIECE_PARTS: Final = 16
#: A byte of data costs as much as so many of a hole.
HOLE_FACTOR: Final = 256


def is_small(write: Write) -> bool:
    """Return whether a zeroing costs no more than an ordinary write, and so needs no turn."""
    return write.length <= PIECE_BYTES // PIECE_PARTS


class Zeroings:
    """The zeroings that take turns. Each has claimed its range, and has one piece at a time."""

    def __init__(self) -> None:
        self.waiting: deque[Write] = deque()
        #: For each request with a piece in flight: its cost, and the rest of the request.
        self._running: dict[Op, tuple[int, Write | None]] = {}

    def take(self) -> Write | None:
        """Return the next piece, unless those in flight leave no room for it."""
        if not self.waiting:
            return None
        end, cost_bytes = _first_piece(self.waiting[0])
        taken_bytes = sum(cost for cost, _rest in self._running.values())
        if self._running and taken_bytes + cost_bytes > PIECE_BYTES:
            return None
        piece, rest = self.waiting.popleft(), None
        if end < piece.offset + piece.length:
            rest = _within(piece, end, piece.offset + piece.length, piece.fua)
            # No reply follows an earlier piece, so none gets the sync that a lost peer calls for.
            rest.needs_local_sync = True
            piece = _within(piece, piece.offset, end, False)
        self._running[piece.op] = cost_bytes, rest
        return piece

    def with_rest(self, write: Write) -> Write:
        """Return a piece together with the rest of its request. Any other write stays as it is."""
        _cost, rest = self._running.get(write.op, (0, None))
        if rest is None:
            return write
        length = rest.offset + rest.length - write.offset
        whole = Write(write.op, write.kind, write.offset, length, rest.fua)
        whole.needs_local_sync = True
        return whole

    def end(self, piece: Write) -> Write | None:
        """Record that a zeroing has completed. If it was a piece, return its request's rest."""
        return self._running.pop(piece.op, (0, None))[1]


def _parts_of(write: Write) -> list[Span]:
    """Return the parts of a zeroing that may hold data."""
    return [(write.offset, write.length)] if write.changes is None else write.changes


def joined(spans: list[Span]) -> list[Span]:
    """Return the union of some spans, ascending."""
    union: list[Span] = []
    for offset, length in sorted(spans):
        end = offset + length
        if union and offset <= union[-1][0] + union[-1][1]:
            offset, before = union.pop()
            end = max(end, offset + before)
        union.append((offset, end - offset))
    return union


def _first_piece(write: Write) -> tuple[int, int]:
    """Return where the first piece of a zeroing ends, and its cost."""
    position, end = write.offset, write.offset + write.length
    left_bytes = PIECE_BYTES
    for offset, length in [*_parts_of(write)[:PIECE_PARTS], (end, 0)]:
        if offset - position > left_bytes * HOLE_FACTOR:
            return _on_block(position + left_bytes * HOLE_FACTOR, end), PIECE_BYTES
        left_bytes -= (offset - position) // HOLE_FACTOR
        position = offset + min(length, left_bytes)
        left_bytes -= max(length, PIECE_BYTES // PIECE_PARTS) if length else 0
        if left_bytes <= 0:
            return _on_block(position, end), PIECE_BYTES
    return end, PIECE_BYTES - left_bytes


def _on_block(position: int, end: int) -> int:
    # A piece that ended inside a block would leave that block allocated.
    return min(position + -position % BLOCK_BYTES, end)


def _within(write: Write, start: int, end: int, fua: bool) -> Write:
    part = Write(write.op, write.kind, start, end - start, fua)
    part.has_tried_heal = write.has_tried_heal
    clipped = ((max(at, start), min(at + length, end)) for at, length in _parts_of(write))
    part.limit_changes([(first, last - first) for first, last in clipped if first < last])
    return part
