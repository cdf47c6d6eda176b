"""The ranges in which two replicas are known to differ.

The list is bounded, so that it fits one frame and one small file. Beyond `RANGES_MAX`, the closest
ranges are joined. A joined range also covers equal blocks, and so has its own count of the bytes
that differ. That is safe, because a repair compares each block again before it copies it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import NamedTuple

#: The unit of a comparison. It does not depend on the volume's size, as the bitmaps' block does.
BLOCK_BYTES = 4096
RANGES_MAX = 1000


class Difference(NamedTuple):
    """A range, of which `differing_bytes` differ."""

    start: int
    end: int
    differing_bytes: int


#: Ascending and disjoint.
Differences = tuple[Difference, ...]
#: (offset, length)
Span = tuple[int, int]


def total_bytes(differences: Iterable[Difference]) -> int:
    """Return the number of bytes that differ."""
    return sum(each.differing_bytes for each in differences)


def first_behind(differences: Differences, offset: int) -> Difference | None:
    """Return the first range that ends behind `offset`."""
    index = bisect_right(differences, offset, key=lambda each: each.end)
    return differences[index] if index < len(differences) else None


def revise(
    differences: Differences, start: int, end: int, left: Iterable[Span], repaired_bytes: int
) -> Differences:
    """Replace what is known of start..end: these spans differ, after a repair of so many bytes."""
    first = bisect_right(differences, start, key=lambda each: each.end)
    last = bisect_left(differences, end, key=lambda each: each.start)
    found = [Difference(offset, offset + length, length) for offset, length in sorted(left)]
    if first == last and not found:
        return differences
    before, behind = list(differences[:first]), list(differences[last:])
    if first < last:
        seen_bytes = total_bytes(found) + repaired_bytes
        head, tail = differences[first], differences[last - 1]
        if head.start < start:
            before.append(_cut(head, head.start, start, seen_bytes))
            if tail is head:
                seen_bytes += before[-1].differing_bytes
        if tail.end > end:
            behind.insert(0, _cut(tail, end, tail.end, seen_bytes))
    return bounded([*_touching_joined([*before, *found]), *behind], end)


def agrees(differences: Differences, start: int, end: int, spans: Iterable[Span]) -> bool:
    """Return whether the list allows that exactly these spans differ between `start` and `end`."""
    found, possible, certain = blocks_of(spans), set[int](), set[int]()
    for each in overlapping(differences, start, end):
        blocks = range(max(start, each.start), min(end, each.end), BLOCK_BYTES)
        (certain if is_exact(each) else possible).update(blocks)
    return certain <= found <= certain | possible


def blocks_of(spans: Iterable[Span]) -> set[int]:
    """Return the offsets of the blocks of spans that begin on a block."""
    return {at for offset, length in spans for at in range(offset, offset + length, BLOCK_BYTES)}


def union(*lists: Differences) -> Differences:
    """Return the ranges that any list has. The count of a joined range may be too low."""
    filled = list(dict.fromkeys(each for each in lists if each))
    if len(filled) < 2:
        return filled[0] if filled else ()
    merged: list[Difference] = []
    for each in sorted(one for ranges in filled for one in ranges):
        if not merged or merged[-1].end <= each.start:
            merged.append(each)
            continue
        last = merged[-1]
        end = max(last.end, each.end)
        count = max(last.differing_bytes, each.differing_bytes)
        is_whole = is_exact(last) and is_exact(each)
        merged[-1] = Difference(last.start, end, end - last.start if is_whole else count)
    return bounded(_touching_joined(merged), -1)


def is_exact(difference: Difference) -> bool:
    """Return whether every byte of a range differs."""
    return difference.differing_bytes == difference.end - difference.start


def overlapping(differences: Differences, start: int, end: int) -> Differences:
    """Return the ranges that have a byte between `start` and `end`."""
    first = bisect_right(differences, start, key=lambda each: each.end)
    return differences[first : bisect_left(differences, end, key=lambda each: each.start)]


def _cut(whole: Difference, start: int, end: int, seen_bytes: int) -> Difference:
    """Return a part of a range. Of a joined range, its count is only an estimate."""
    if is_exact(whole):
        return Difference(start, end, end - start)
    estimate = max(whole.differing_bytes - seen_bytes, BLOCK_BYTES)
    return Difference(start, end, min(estimate, end - start))


def _touching_joined(differences: list[Difference]) -> list[Difference]:
    """Join the neighbours that touch and differ throughout."""
    joined: list[Difference] = []
    for each in differences:
        if joined and each.end - joined[-1].start == total_bytes((joined[-1], each)):
            joined[-1] = _join(joined[-1], each)
        else:
            joined.append(each)
    return joined


def bounded(
    differences: list[Difference],
    cursor: int,
    count_max: int = 0,
    goes_last: Callable[[int, int], bool] | None = None,
) -> Differences:
    """Close the narrowest gaps, except at `cursor`: exact counts must not mix with estimates.

    A gap (offset, length) that `goes_last` is closed only if no other is left.
    """
    excess = len(differences) - (count_max or RANGES_MAX)
    if excess <= 0:
        return tuple(differences)
    gaps = sorted(
        (second.start - first.end, index)
        for index, (first, second) in enumerate(pairwise(differences), 1)
        if not first.end <= cursor <= second.start
    )
    if goes_last is not None:
        gaps.sort(key=lambda gap: goes_last(differences[gap[1] - 1].end, gap[0]))
    closed = {index for _width, index in gaps[:excess]}
    joined: list[Difference] = []
    for index, each in enumerate(differences):
        if index in closed:
            joined[-1] = _join(joined[-1], each)
        else:
            joined.append(each)
    return tuple(joined)


def _join(first: Difference, second: Difference) -> Difference:
    return Difference(first.start, second.end, first.differing_bytes + second.differing_bytes)
