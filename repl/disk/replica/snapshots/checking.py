"""Comparing what an area reads from the backing with the replica's stored digests."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Protocol

from nbdserver.linux.transfers import Buffer
from repl.core.model.coverage import EXTENT_SHIFT, Cover
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.disk.replica.digests import Expected

#: (offset, data) of whole blocks. The volume's last block may be short.
Patch = tuple[int, bytes]


class StoredDigests(Protocol):
    """The methods of `DigestFile` that a save needs."""

    def expected(self, cover: Cover) -> Expected: ...
    def confirms(self, cover: Cover, data: Buffer) -> bool: ...


class Contradicted(OSError):
    """Blocks that a snapshot shares with the backing differ from their stored digests.

    With `is_unreadable`, some of them cannot be read at all, and may have no digest. With
    `damage`, some are saved blocks that are damaged in that way.
    """

    def __init__(self, spans: list[Span], *, is_unreadable: bool = False, damage: str = "") -> None:
        super().__init__(errno.EBADMSG, damage or f"the replica is damaged at byte {spans[0][0]}")
        self.damage = damage
        self.spans = spans
        self.is_unreadable = is_unreadable


class Checker:
    """The check of one job. Each of the `covers` lies in one extent.

    `patches` take the place of the backing's blocks, and are checked like them.
    """

    def __init__(
        self,
        expected: Callable[[Cover], Expected],
        covers: Iterable[Cover],
        patches: Sequence[Patch] = (),
    ) -> None:
        self._expected = expected
        self._patches = patches
        self._covers: dict[int, list[Cover]] = {}
        for cover in covers:
            self._covers.setdefault(cover.offset >> EXTENT_SHIFT, []).append(cover)
        #: The ranges that `damaged` was given.
        self.seen: list[Span] = []

    def patch(self, offset: int, data: bytearray) -> None:
        """Put the patches into the content of the blocks from `offset` on."""
        for at, patch in self._patches:
            start, end = max(at, offset), min(at + len(patch), offset + len(data))
            if start < end:
                data[start - offset : end - offset] = patch[start - at : end - at]

    def is_patched(self, block: int) -> bool:
        return any(0 <= block * BLOCK_BYTES - at < len(patch) for at, patch in self._patches)

    def lost(self, offset: int, end: int) -> list[Span]:
        """Return the blocks of a hole, from `offset` on, whose digests are not those of zeroes."""
        spans: list[Span] = []
        for extent in range(offset >> EXTENT_SHIFT, (end - 1 >> EXTENT_SHIFT) + 1):
            if any(cover.may_accuse_hole for cover in self._covers.get(extent, ())):
                start = max(offset, extent << EXTENT_SHIFT)
                length = min(end, extent + 1 << EXTENT_SHIFT) - start
                spans += self.damaged(start, bytes(length + -length % BLOCK_BYTES))
        return spans

    def refutes(self, offset: int, data: Buffer) -> bool:
        """Return whether a stored digest contradicts another replica's content of a block.

        That this replica's copy is condemned says nothing of that content.
        """
        covers = [replace(e, condemned=()) for e in self._covers.get(offset >> EXTENT_SHIFT, ())]
        return bool(Checker(self._expected, covers).damaged(offset, data))

    def damaged(self, offset: int, data: Buffer) -> list[Span]:
        """Return those of the whole blocks from `offset` on that differ from their digests."""
        view, spans = memoryview(data), []
        self.seen.append((offset, len(view)))
        for extent in range(offset >> EXTENT_SHIFT, (offset + len(view) - 1 >> EXTENT_SHIFT) + 1):
            for cover in self._covers.get(extent, ()):
                start = max(offset, cover.offset)
                end = min(offset + len(view), cover.offset + cover.length)
                if start < end:
                    covered = cover.covered >> (start - cover.offset) // BLOCK_BYTES
                    part = replace(cover, offset=start, length=end - start, covered=covered)
                    spans += self._expected(part).damaged(view[start - offset : end - offset])
        return spans


def correct_misreads(
    read_again: Callable[[int, int], bytes],
    checker: Checker,
    offset: int,
    data: bytearray,
    wrong: set[int],
) -> set[int]:
    """Replace the `wrong` blocks of `data` that match their digests in a second read.

    A disk may misread a block once, and the page cache may keep that. Returns the other blocks.
    """
    damaged: set[int] = set()
    for _distance, run in groupby(enumerate(sorted(wrong)), lambda each: each[1] - each[0]):
        blocks = [block for _index, block in run]
        start = blocks[0] * BLOCK_BYTES
        again = read_again(start, len(blocks) * BLOCK_BYTES)
        again += bytes(-len(again) % BLOCK_BYTES)
        refuted = blocks_of(checker.damaged(start, again)) if again else set()
        for block in blocks:
            at = block * BLOCK_BYTES
            content = again[at - start : at - start + BLOCK_BYTES]
            place = slice(at - offset, at - offset + BLOCK_BYTES)
            if content and content != data[place] and block not in refuted:
                data[place] = content
            else:
                damaged.add(block)
    return damaged


def blocks_of(spans: Iterable[Span]) -> set[int]:
    """Return the numbers of the blocks of spans that begin on a block."""
    return {
        at // BLOCK_BYTES for start, size in spans for at in range(start, start + size, BLOCK_BYTES)
    }
