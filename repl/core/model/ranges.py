"""The byte ranges of the writes in flight, which never overlap each other.

A write that overlaps one in flight waits, so that all nodes apply overlapping writes in the same
order. The ranges are kept in a sorted list, so each lookup is one binary search.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mypy_extensions import i64


def count_up_to(ascending: list[int], limit: int) -> int:
    """Return how many numbers are at most `limit`. Compiled, it costs a third of `bisect`."""
    low: i64 = 0
    high: i64 = len(ascending)
    while low < high:
        middle = (low + high) >> 1
        if ascending[middle] <= limit:
            low = middle + 1
        else:
            high = middle
    return low


class _Range:
    __slots__ = ("end", "start")

    def __init__(self, start: i64, end: i64) -> None:
        self.start = start
        self.end = end


class Ranges:
    """A set of disjoint half-open ranges."""

    __slots__ = ("_sorted",)

    def __init__(self) -> None:
        self._sorted: list[_Range] = []

    def __len__(self) -> int:
        return len(self._sorted)

    def all(self) -> list[tuple[int, int]]:
        """Return (start, end) of each range."""
        return [(each.start, each.end) for each in self._sorted]

    def claim(self, start: i64, end: i64) -> bool:
        """Add a range unless it overlaps an existing one. Return whether it was added."""
        ranges, index = self._sorted, self._count_begun(start)
        is_last = index == len(ranges)
        if (index and ranges[index - 1].end > start) or (not is_last and ranges[index].start < end):
            return False
        if is_last:
            ranges.append(_Range(start, end))
        else:
            ranges.insert(index, _Range(start, end))
        return True

    def remove(self, start: i64) -> None:
        """Remove the range that begins at `start`."""
        removed = self._sorted.pop(self._count_begun(start) - 1)
        assert removed.start == start

    def _count_begun(self, offset: i64) -> i64:
        """Return how many ranges begin at or before `offset`."""
        ranges = self._sorted
        low: i64 = 0
        high: i64 = len(ranges)
        while low < high:
            middle = (low + high) >> 1
            if ranges[middle].start <= offset:
                low = middle + 1
            else:
                high = middle
        return low
