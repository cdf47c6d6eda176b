"""The blocks of this replica that are known not to be the data, with or without a digest.

**The condemnation rule.** A block leaves this set only on positive evidence: a change of the whole
block, content that matches its digest, or an operator's repair. **The release is stored before the
change begins,** so no crash leaves an overwritten block unreadable. docs/internals/verify.md gives
the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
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
        #: They include those of the stored record, and of each record that may become that.
        self.maybe_stored = ranges
        #: Puts `ranges` into the volume record.
        self.on_changed: Callable[[], None] = lambda: None

    def within(self, offset: int, length: int) -> list[Span]:
        """Return the condemned parts of a range."""
        return spans_within(self.ranges, offset, length)

    def add(self, spans: Iterable[Span]) -> None:
        """Condemn these blocks, up to `RANGES_MAX` ranges. Only digests protect the others."""
        ranges = self.ranges
        for offset, length in spans:
            wider = union(ranges, (Difference(offset, offset + length, length),))
            ranges = wider if len(wider) <= RANGES_MAX else ranges
        self._set(ranges)

    def release(self, offset: int, length: int, size_bytes: int) -> list[Span]:
        """Release the whole blocks of a range, and return them. The volume's last may be short."""
        start, end = _whole_blocks(offset, length, size_bytes)
        if start >= end or not overlapping(self.ranges, start, end):
            return []
        released = self.within(start, end - start)
        before = spans_within(self.ranges, 0, start)
        behind = spans_within(self.ranges, end, max(0, self.ranges[-1].end - end))
        left = [Difference(at, at + size, size) for at, size in before + behind]
        if len(left) > RANGES_MAX:
            left.remove(min(left, key=lambda each: each.differing_bytes))
        self._set(tuple(left))
        return released

    def holds_back(self, offset: int, length: int) -> bool:
        """Return whether a change must wait for a commit, which stores the releases so far."""
        # That includes a change to a part of a block, which a repair may just have released.
        return bool(overlapping(self.maybe_stored, offset, offset + length))

    def on_stored(self) -> None:
        """Record that the stored record has exactly `ranges`."""
        self.maybe_stored = self.ranges

    def _set(self, ranges: Differences) -> None:
        if ranges != self.ranges:
            self.ranges = ranges
            self.maybe_stored = union(self.maybe_stored, ranges)
            self.on_changed()


def spans_within(ranges: Differences, offset: int, length: int) -> list[Span]:
    """Return the parts of these ranges that lie in a range."""
    end = offset + length
    found = overlapping(ranges, offset, end) if length else ()
    cut = [(max(each.start, offset), min(each.end, end)) for each in found]
    return [(start, stop - start) for start, stop in cut]


def _whole_blocks(offset: int, length: int, size_bytes: int) -> tuple[int, int]:
    end = offset + length
    return offset + -offset % BLOCK_BYTES, end if end >= size_bytes else end - end % BLOCK_BYTES
