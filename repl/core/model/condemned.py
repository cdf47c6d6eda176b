"""The blocks of this replica that are known not to be the data, with or without a digest.

**The condemnation rule.** A block leaves this set only on positive evidence: a change of the whole
block, content that matches its digest, or an operator's repair. **A client's change stores its
release when the snapshots have saved the block and the new data is durable, and is acknowledged
only then.** So no crash lets known damage pass for data, or leaves an acknowledged write
unreadable. docs/internals/verify.md has more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from repl.core.model.differences import (
    BLOCK_BYTES,
    Difference,
    Differences,
    Span,
    overlapping,
    union,
)

#: The volume record holds so many ranges. They are never joined, which would condemn good blocks.
#: So one more must still be within the limit of `union`.
RANGES_MAX: Final = 999


class Condemned:
    """The condemned blocks of one replica. Every byte of each range is condemned."""

    def __init__(self, ranges: Differences) -> None:
        self.ranges = ranges
        #: What the volume record and the snapshots go by: also the blocks that are being changed.
        self.recorded = ranges
        #: They include those of the stored record, and of each record that may become that.
        self.maybe_stored = ranges
        #: Puts `recorded` into the volume record.
        self.on_changed: Callable[[], None] = lambda: None

    def within(self, offset: int, length: int) -> list[Span]:
        """Return the condemned parts of a range."""
        return spans_within(self.ranges, offset, length)

    def add(self, spans: list[Span]) -> None:
        """Condemn these blocks, up to `RANGES_MAX` ranges. Only digests protect the others."""
        self._set(_with(self.ranges, spans), _with(self.recorded, spans))

    def release(self, offset: int, length: int, size_bytes: int) -> None:
        """Release the whole blocks of a range. The volume's last block may be short."""
        blocks = whole_blocks(offset, length, size_bytes)
        self._set(_without(self.ranges, *blocks), _without(self.recorded, *blocks))

    def release_for_change(self, offset: int, length: int, size_bytes: int) -> None:
        """Like `release`, but the blocks stay in `recorded` until `record_release`."""
        self._set(_without(self.ranges, *whole_blocks(offset, length, size_bytes)), self.recorded)

    def add_released(self, spans: list[Span]) -> None:
        """Put blocks into `recorded`, because a change is about to remove their digests."""
        self._set(self.ranges, _with(self.recorded, spans))

    def cancel_release(self, offset: int, length: int) -> None:
        """Condemn again what a change has released, because it may never reach the backing."""
        self.add(spans_within(self.recorded, offset, length))

    def is_releasing(self, offset: int, length: int) -> bool:
        """Return whether a range has a block that has left `ranges`, but not `recorded`."""
        return spans_within(self.recorded, offset, length) != self.within(offset, length)

    def record_release(self, offset: int, length: int) -> None:
        """Put a change's release into the record. The snapshots must have saved its blocks."""
        if self.is_releasing(offset, length):
            start, end = offset - offset % BLOCK_BYTES, offset + length
            end += -end % BLOCK_BYTES
            left = _without(self.recorded, start, end)
            self._set(self.ranges, _with(left, self.within(start, end - start)))

    def holds_back(self, offset: int, length: int) -> bool:
        """Return whether a range has a block that has left `recorded`, and may still be stored."""
        # That includes a change to a part of a block, which a repair may just have released.
        stored = spans_within(self.maybe_stored, offset, length)
        return stored != spans_within(self.recorded, offset, length)

    def on_stored(self) -> None:
        """Record that the stored record has exactly `recorded`."""
        self.maybe_stored = self.recorded

    def _set(self, ranges: Differences, recorded: Differences) -> None:
        if (ranges, recorded) != (self.ranges, self.recorded):
            self.ranges = ranges
            self.recorded = recorded
            self.maybe_stored = union(self.maybe_stored, recorded)
            self.on_changed()


def _with(ranges: Differences, spans: list[Span]) -> Differences:
    for offset, length in spans:
        wider = union(ranges, (Difference(offset, offset + length, length),))
        ranges = wider if len(wider) <= RANGES_MAX else ranges
    return ranges


def _without(ranges: Differences, start: int, end: int) -> Differences:
    if start >= end or not overlapping(ranges, start, end):
        return ranges
    before = spans_within(ranges, 0, start)
    behind = spans_within(ranges, end, max(0, ranges[-1].end - end))
    left = [Difference(at, at + size, size) for at, size in before + behind]
    if len(left) > RANGES_MAX:
        left.remove(min(left, key=lambda each: each.differing_bytes))
    return tuple(left)


def spans_within(ranges: Differences, offset: int, length: int) -> list[Span]:
    """Return the parts of these ranges that lie in a range."""
    end = offset + length
    found = overlapping(ranges, offset, end) if length else ()
    cut = [(max(each.start, offset), min(each.end, end)) for each in found]
    return [(start, stop - start) for start, stop in cut]


def whole_blocks(offset: int, length: int, size_bytes: int) -> tuple[int, int]:
    """Return the start and the end of the blocks that lie wholly in a range."""
    end = offset + length
    return offset + -offset % BLOCK_BYTES, end if end >= size_bytes else end - end % BLOCK_BYTES
