"""The byte ranges of the writes in flight, which never overlap each other.

A write that overlaps one in flight waits, so that all nodes apply overlapping writes in the same
order. The ranges are kept in a sorted list, so each lookup is one binary search.
"""

from __future__ import annotations

from bisect import bisect_right


class Ranges:
    """A set of disjoint half-open ranges."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __len__(self) -> int:
        return len(self._starts)

    def all(self) -> list[tuple[int, int]]:
        """Return (start, end) of each range."""
        return list(zip(self._starts, self._ends, strict=True))

    def overlaps(self, start: int, end: int) -> bool:
        """Return whether any range shares a byte with this one."""
        index = bisect_right(self._ends, start)
        return index < len(self._starts) and self._starts[index] < end

    def claim(self, start: int, end: int) -> bool:
        """Add a range unless it overlaps an existing one. Return whether it was added."""
        # If any range overlaps, then so does the first one that ends after `start`.
        index = bisect_right(self._ends, start)
        if index < len(self._starts) and self._starts[index] < end:
            return False
        self._starts.insert(index, start)
        self._ends.insert(index, end)
        return True

    def remove(self, start: int) -> None:
        """Remove the range that begins at `start`."""
        index = bisect_right(self._starts, start) - 1
        assert self._starts[index] == start
        del self._starts[index]
        del self._ends[index]
