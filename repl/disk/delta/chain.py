"""Reading an old image of a volume from a chain of deltas and the backing, while both change.

A block comes from the first delta of the chain that has it, or else from the backing. A reader
looks at the chain again after it has read the backing. A block is saved before it changes, so the
reader always notices newer data, and no write ever waits for it.

Every function blocks, may run in any thread, and raises OSError.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Protocol

from nbdserver.linux.transfers import Buffer
from repl.disk.delta.format import ABSENT, BLOCK_BYTES, PAGE_BLOCKS


class Blocks(Protocol):
    """A member of a chain: the methods by which a `Delta` is read."""

    def has_page(self, page_no: int) -> bool: ...
    def next_page(self, page_no: int) -> int | None: ...
    def page(self, page_no: int) -> list[int]: ...
    def read(self, entries: Sequence[int]) -> list[Buffer]: ...


#: The delta that has a block, and its entry. None if only the backing has it.
Found = tuple[Blocks, int] | None


def look_up(deltas: Sequence[Blocks], first: int, count: int) -> list[Found]:
    """Return where each of `count` blocks is."""
    found: list[Found] = []
    while len(found) < count:
        page_no, start = divmod(first + len(found), PAGE_BLOCKS)
        part: list[Found] = [None] * min(PAGE_BLOCKS - start, count - len(found))
        for delta in deltas:
            if delta.has_page(page_no):
                entries = delta.page(page_no)[start : start + len(part)]
                part = [
                    known or ((delta, entry) if entry != ABSENT else None)
                    for known, entry in zip(part, entries, strict=True)
                ]
                if all(part):
                    break
        found += part
    return found


def runs(found: list[Found]) -> Iterator[tuple[int, Blocks | None, list[int]]]:
    """Yield (index, delta, entries) for each run of blocks that come from one place."""
    index = 0
    for delta, group in groupby(found, key=lambda each: each[0] if each else None):
        entries = [each[1] if each else ABSENT for each in group]
        yield index, delta, entries
        index += len(entries)


def read(
    find: Callable[[int, int], list[Found]],
    read_backing: Callable[[int, int], Buffer],
    size_bytes: int,
    offset: int,
    length: int,
) -> bytearray:
    """Return a range of an image of `size_bytes`. Beyond that, it is zeroes. Raises Damaged.

    find: `look_up` in the chain as it is at the time of the call.
    read_backing: takes the offset and the length of whole blocks.
    """
    first, end = offset // BLOCK_BYTES, min(offset + length, size_bytes)
    count = max(0, -(-end // BLOCK_BYTES) - first)
    data = bytearray(count * BLOCK_BYTES)
    found = find(first, count)
    if not all(found):
        for index, delta, entries in runs(found):
            if delta is None:
                start, size = index * BLOCK_BYTES, len(entries) * BLOCK_BYTES
                data[start : start + size] = read_backing(first * BLOCK_BYTES + start, size)
        found = [before or now for before, now in zip(found, find(first, count), strict=True)]
    for index, delta, entries in runs(found):
        if delta is not None:
            start = index * BLOCK_BYTES
            data[start : start + len(entries) * BLOCK_BYTES] = b"".join(delta.read(entries))
    del data[max(0, end - first * BLOCK_BYTES) :]
    del data[: offset % BLOCK_BYTES]
    return data.ljust(length, b"\0") if len(data) < length else data


def next_page(deltas: Sequence[Blocks], page_no: int) -> int | None:
    """Return the first page from `page_no` on of which a delta has a block, or None."""
    pages = (delta.next_page(page_no) for delta in deltas)
    return min((each for each in pages if each is not None), default=None)


def saved_runs(deltas: Sequence[Blocks], block: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the runs (first, count), from `block` to `end`, that any of the deltas has."""
    while block < end and (page_no := next_page(deltas, block // PAGE_BLOCKS)) is not None:
        start = page_no * PAGE_BLOCKS
        pages = [delta.page(page_no) for delta in deltas if delta.has_page(page_no)]
        block = max(block, start)
        marks = list(map(any, zip(*pages, strict=True)))[block - start : max(0, end - start)]
        for is_saved, group in groupby(marks):
            count = len(list(group))
            if is_saved:
                yield block, count
            block += count
        block = start + PAGE_BLOCKS
