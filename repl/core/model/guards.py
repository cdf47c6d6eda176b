"""The ranges whose digests outlive a crash, although a write intent covers them.

**The guard rule.** A block in a guarded range changes only when the stored `uncovered` has its bit.
So after a crash, a guarded block that is still covered was not written, and its digest still proves
its damage. **The snapshots save such a block before it is uncovered,** because only that digest
keeps them from saving the damage as data. docs/internals/verify.md gives the rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from repl.core.model.bitmap import Bitmap
from repl.core.model.differences import Difference, Differences, Span, bounded, overlapping

#: The volume record holds so many ranges. A wider range is safe, and only makes more writes wait.
RANGES_MAX: Final = 128


def stored_form(ranges: Differences) -> tuple[int, ...]:
    """Return the start and the end of each range, as `VolumeRecord.guarded` has them."""
    return tuple([at for each in bounded(list(ranges), -1, RANGES_MAX) for at in each[:2]])


def ranges_of(stored: tuple[int, ...]) -> Differences:
    pairs = zip(stored[::2], stored[1::2], strict=True)
    return tuple([Difference(start, end, end - start) for start, end in pairs])


def covers(damaged: Differences, guarded: Differences) -> bool:
    """Return whether a list of damage calls for at least these guarded ranges."""
    wanted = ranges_of(stored_form(damaged))
    return all(
        any(it.start <= each.start and each.end <= it.end for it in wanted) for each in guarded
    )


class Guards:
    """The guarded ranges of one replica, and which of their blocks may change at once."""

    def __init__(self, uncovered: Bitmap, ranges: Differences) -> None:
        self._uncovered = uncovered
        #: They include those of the stored record, and of each record that may become that.
        self.ranges = ranges
        #: The blocks whose bit in `uncovered` is known to be stored.
        self._withdrawn = self._blank()
        #: The changes that wait for the next commit, and for the running one.
        self._waiting: list[Span] = []
        self._storing: list[Span] = []

    def _blank(self) -> Bitmap:
        like = self._uncovered
        return Bitmap(like.size_bytes, like.block_shift, like.page_bytes)

    def _whole_blocks(self, offset: int, end: int) -> tuple[int, int]:
        mask = (1 << self._uncovered.block_shift) - 1
        return offset & ~mask, min((end + mask) & ~mask, self._uncovered.size_bytes)

    def _guarded_parts(self, offset: int, length: int) -> Iterator[Span]:
        """Yield (offset, length) of the guarded blocks that a range touches."""
        start, end = self._whole_blocks(offset, offset + length)
        for each in overlapping(self.ranges, start, end) if start < end else ():
            first, last = self._whole_blocks(max(start, each.start), min(end, each.end))
            yield first, last - first

    def has_digest_in(self, offset: int, length: int) -> bool:
        """Return whether a change would uncover a guarded block, and so must be saved first."""
        parts = self._guarded_parts(offset, length)
        return not all(self._uncovered.all_in(*part) for part in parts)

    def holds_back(self, offset: int, length: int) -> bool:
        """Return whether a change, whose blocks are uncovered in memory, must wait for a commit."""
        parts = self._guarded_parts(offset, length)
        held = [part for part in parts if not self._withdrawn.all_in(*part)]
        self._waiting += held
        return bool(held)

    @property
    def wants_maps(self) -> bool:
        """Whether the next commit must store `uncovered`."""
        return bool(self._waiting)

    def on_commit_begins(self) -> None:
        uncovered = self._uncovered
        self._storing = [span for span in self._waiting if uncovered.all_in(span[0], span[1])]
        self._waiting = []

    def on_commit_done(self) -> None:
        for offset, length in self._storing:
            if self._uncovered.all_in(offset, length):
                self._withdrawn.mark(offset, length)
        self._storing = []

    def on_covered(self, offset: int, length: int) -> None:
        """Record that a range has digests again."""
        self._withdrawn.clear(offset, length)

    def on_maps_replaced(self) -> None:
        """Forget what is stored, because `uncovered` has a new size or was emptied."""
        self._withdrawn, self._storing = self._blank(), []

    def uncover_after_crash(self, suspect: Bitmap) -> None:
        """Uncover each block under these write intents, except in the guarded ranges."""
        blocks = self._blank()
        blocks.merge(suspect)
        for each in self.ranges:
            start, end = self._whole_blocks(each.start, each.end)
            if start < end:
                blocks.clear(start, end - start)
        self._uncovered.merge(blocks)
