"""The byte ranges of the writes in flight, which never overlap each other.

A write that overlaps one in flight waits, so that all nodes apply overlapping writes in the same
order. Starts and ends are kept in two sorted lists, so each lookup is one binary search.
"""

from __future__ import annotations


def count_up_to(ascending: list[int], limit: int) -> int:
    """Return how many numbers are at most `limit`. Compiled, it costs a third of `bisect`."""
    low, high = 0, len(ascending)
    while low < high:
        middle = (low + high) >> 1
        if ascending[middle] <= limit:
            low = middle + 1
        else:
            high = middle
    return low


class Ranges:
    """A set of disjoint half-open ranges."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []

    def __len__(self) -> int:
        return len(self._starts)

    def claim(self, start: int, end: int) -> bool:
        """Add a range unless it overlaps an existing one. Return whether it was added.

        The ranges are disjoint and sorted, so only the two neighbours need checking.
        """
        starts, ends = self._starts, self._ends
        index = count_up_to(starts, start)
        if (index and ends[index - 1] > start) or (index < len(starts) and starts[index] < end):
            return False
        starts.insert(index, start)
        ends.insert(index, end)
        return True

    def remove(self, start: int) -> None:
        """Remove the range that begins at `start`."""
        starts = self._starts
        index = count_up_to(starts, start) - 1
        assert starts[index] == start
        starts.pop(index)
        self._ends.pop(index)
