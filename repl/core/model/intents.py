"""Write intents: the extents that may differ between the nodes after a crash.

This is the counterpart of DRBD's activity log, with one bit for each fixed-size extent. A bit must
be durable *before* a write's data can reach the local disk. It is cleared lazily, once all writes
to the extent are durable locally and, for every other known node, are either durable there or
covered by a stored dirty bit.
"""

from __future__ import annotations

from collections.abc import Iterable

from repl.core.model.bitmap import Bitmap

#: The number of intent slots: the most extents that may be hot (4 GiB with 1 MiB extents). A write
#: that needs more waits for free slots. Only a single write larger than the limit may exceed it.
HOT_EXTENTS_MAX = 4096
#: When a write continues from a hot extent into a cold one, this many following extents are marked
#: too. A sequential stream then costs one commit for several extents.
AHEAD_EXTENTS = 7
#: The same for resync writes. It is larger because a resync writes much data in ascending order,
#: and each commit may have to wait for a sync of all the data before it.
RESYNC_AHEAD_EXTENTS = 63


class Intents:
    """The intent bitmap, plus in-memory state for each marked extent.

    - `hot` maps each extent in use to the number of its last write. Its bit is durable unless the
      extent is also in `coming`.
    - `coming` holds the extents whose bit is waiting for a commit.
    - `suspect` holds the extents left marked by a crash or a lost connection. They stay marked
      until a crash-recovery resync or a join has made the replicas identical.
    """

    def __init__(self, bitmap: Bitmap) -> None:
        self.bitmap = bitmap
        self.shift = bitmap.block_shift
        self.hot: dict[int, int] = {}
        self.coming: set[int] = set()
        self.suspect: set[int] = {
            extent for first, last in bitmap.runs() for extent in range(first, last)
        }
        self.limit = HOT_EXTENTS_MAX
        #: The number of extents cleared in memory whose commit is still running. They still use
        #: slots.
        self.clearing = 0

    @property
    def crowded(self) -> bool:
        """Whether 7/8 of the slots are in use, so that some should be freed before writes wait."""
        return len(self.hot) >= self.limit - self.limit // 8

    def missing(self, offset: int, length: int) -> int:
        """Return how many extents of a range are not hot."""
        hot = self.hot
        extents = range(offset >> self.shift, ((offset + length - 1) >> self.shift) + 1)
        return sum(extent not in hot for extent in extents)

    def has_free_slots(self, extents: int) -> bool:
        """Whether `extents` more extents may become hot.

        A request for more than the whole limit is allowed if the limit is not already exceeded.
        """
        taken = len(self.hot) + self.clearing
        return taken + extents <= self.limit or (extents > self.limit and taken <= self.limit)

    def touch(
        self, offset: int, length: int, number: int, ahead_extents: int = AHEAD_EXTENTS
    ) -> bool:
        """Record write `number`, and return whether all its extents have durable intents.

        Unmarked extents are set in the bitmap and added to `coming`. If the result is False, the
        caller must request a commit and hold the data until `stored` is called. For a sequential
        stream, up to `ahead_extents` following extents are marked as well.
        """
        first = offset >> self.shift
        last = (offset + length - 1) >> self.shift
        hot = self.hot
        if first == last and first in hot and first not in self.coming:
            hot[first] = number
            return True
        ready = True
        for extent in range(first, last + 1):
            if extent not in hot and self.bitmap.mark_blocks(extent, extent + 1):
                self.coming.add(extent)
            hot[extent] = number
            ready = ready and extent not in self.coming
        if not ready and first - 1 in hot:
            self._mark_ahead(last + 1, number, ahead_extents)
        return ready

    def _mark_ahead(self, first: int, number: int, ahead_extents: int) -> None:
        slots = self.limit - len(self.hot) - self.clearing
        for extent in range(first, min(first + min(ahead_extents, slots), self.bitmap.bits)):
            if extent not in self.hot and self.bitmap.mark_blocks(extent, extent + 1):
                self.coming.add(extent)
                self.hot[extent] = number

    def stored(self, extents: Iterable[int]) -> None:
        """Record that the intent bits of `extents` are now durable."""
        self.coming.difference_update(extents)

    def durable(self, offset: int, length: int) -> bool:
        """Whether every extent of the range has a durable intent, so that it may be written."""
        first, last = offset >> self.shift, (offset + length - 1) >> self.shift
        if first == last:
            return first not in self.coming and (first in self.hot or self.bitmap.is_set(first))
        extents = range(first, last + 1)
        return self.coming.isdisjoint(extents) and all(map(self.bitmap.is_set, extents))

    def any_idle(self, number: int) -> bool:
        """Whether `clear_up_to(number)` would clear an extent, now or after a pending commit."""
        return any(
            last <= number and extent not in self.suspect for extent, last in self.hot.items()
        )

    def clear_up_to(self, number: int) -> int:
        """Clear the hot extents last written at or below `number`, and return how many.

        Suspect extents and those waiting for a commit stay marked.
        """
        rested = [
            extent
            for extent, last in self.hot.items()
            if last <= number and extent not in self.coming and extent not in self.suspect
        ]
        for extent in rested:
            del self.hot[extent]
            self.bitmap.clear_blocks(extent, extent + 1)
        return len(rested)

    def free_slots(self, number: int, keep: int) -> int:
        """Free slots, least recently written first, until only `keep` extents are hot.

        Only extents last written at or below `number` are eligible. A suspect extent gives up its
        slot but stays marked. Returns the number of bits cleared.
        """
        hot, cleared = self.hot, 0
        ended = [e for e, last in hot.items() if last <= number and e not in self.coming]
        ended.sort(key=hot.__getitem__)
        for extent in ended[: max(0, len(hot) - keep)]:
            del hot[extent]
            if extent not in self.suspect:
                self.bitmap.clear_blocks(extent, extent + 1)
                cleared += 1
        return cleared

    def rest(self, number: int, *, everything: bool) -> int:
        """Clear extents last written at or below `number`, and return how many.

        With `everything`, clear all of them. Otherwise clear only if slots are scarce, and only
        until half of the slots are free.
        """
        if everything:
            return self.clear_up_to(number)
        return self.free_slots(number, self.limit // 2) if self.crowded else 0

    def any_ended(self, number: int) -> bool:
        """Whether `make_room(number, ...)` has any eligible extent."""
        return any(last <= number and e not in self.coming for e, last in self.hot.items())

    def connection_ended(self) -> None:
        """Make all hot extents suspect, because write numbers are valid for one connection only."""
        self.suspect.update(self.hot)
        self.hot.clear()

    def clear_suspects(self) -> None:
        """Clear the suspect extents, except those that are hot again.

        The caller must know that both replicas are identical and durable there, or that dirty bits
        cover the extents.
        """
        for extent in self.suspect:
            if extent not in self.hot and extent not in self.coming:
                self.bitmap.clear_blocks(extent, extent + 1)
        self.suspect.clear()

    def mark_suspects_in(self, blocks: Bitmap) -> None:
        """Set every block of `blocks` that a suspect extent covers."""
        self._mark(self.suspect, blocks)

    def mark_all_in(self, blocks: Bitmap) -> None:
        """Set every block of `blocks` that any marked extent covers."""
        self._mark((*self.suspect, *self.hot), blocks)

    def _mark(self, extents: Iterable[int], blocks: Bitmap) -> None:
        for extent in extents:
            start = extent << self.shift
            blocks.mark(start, min(1 << self.shift, blocks.size_bytes - start))
