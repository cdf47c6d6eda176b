"""Write intents: the extents that may differ between the nodes after a crash.

This is the counterpart of DRBD's activity log, with one bit for each fixed-size extent. A bit must
be durable *before* a write's data can reach the local disk. It is cleared lazily, once all writes
to the extent are durable locally and, for every other known node, are either durable there or
covered by a stored dirty bit.

Bits are set and cleared by *region*. A region is normally one extent. While writes scatter, it is
an aligned group of 2, 4, 8 or more extents, so that fewer writes wait for a commit. The stored
bitmap knows nothing of regions.
"""

from __future__ import annotations

from repl.core.model.bitmap import Bitmap, number_regions
from repl.core.model.coverage import Coverage

#: The number of intent slots: the most regions that may be hot (4 GiB with regions of 1 MiB). A
#: write that needs more waits for free slots. Only a single write larger than the limit may exceed
#: it.
HOT_REGIONS_MAX = 4096
#: When a write continues from a hot region into a cold one, this many following extents are marked
#: too. A sequential stream then costs one commit for several extents.
AHEAD_EXTENTS = 7
#: The same for resync writes. It is larger because a resync writes much data in ascending order,
#: and each commit may have to wait for a sync of all the data before it.
RESYNC_AHEAD_EXTENTS = 63
#: A stream that has left more hot extents behind marks as many ahead, up to this number.
AHEAD_EXTENTS_MAX = 255
#: Regions double after this many commits for writes that continue no stream. `age` halves the
#: count every 2 s, so fewer than 8 such commits a second never widen the regions.
SCATTER_COMMITS = 32
#: Up to this many hot regions are no scatter: all of them soon stay hot as they are.
SCATTER_REGIONS = 64
#: A region has at most 2 to the power of this many extents.
DOUBLINGS_MAX = 10
#: Regions are halved again only while at most this part of the slots is in use.
NARROW_PART = 16


class Intents:
    """The intent bitmap, plus in-memory state for each marked region.

    - `hot` maps each region in use to the number of its last write. All its bits are set. They are
      durable unless the region is also in `coming`.
    - `coming` holds the regions with a bit that is waiting for a commit.
    - `suspect` holds the extents left marked by a crash or a lost connection. They stay marked
      until a crash-recovery resync or a join has made the replicas identical.
    """

    def __init__(self, bitmap: Bitmap, coverage: Coverage | None = None) -> None:
        #: Told of every change, because each one passes `touch`.
        self.coverage = coverage
        #: By node: the dirty bitmaps of the unlinked replicas, in which each change is marked.
        self.unlinked: dict[str, Bitmap] = {}
        #: Whether the next commit clears a bit.
        self.has_cleared = False
        self.bitmap = bitmap
        #: Log2 of a region's size, in extents and in bytes.
        self.doublings = 0
        self.shift = bitmap.block_shift
        self.hot: dict[int, int] = {}
        self.coming: set[int] = set()
        #: The part of `coming` that the running commit stores.
        self._storing: set[int] = set()
        self.suspect = bitmap.copy()
        self.limit = HOT_REGIONS_MAX
        #: The number of regions cleared in memory whose commit is still running. They still use
        #: slots.
        self.clearing = 0
        #: Whether this node's settings allow wide regions, and long recoveries.
        self.allows_wide = True
        #: Whether regions may be wider than an extent; see `VolumeState.limit_width`.
        self.may_widen = True
        #: The next commit marks a region for a write that continues no stream.
        self._scatters = False
        self._scatter_commits = 0
        self._widened_lately = False
        #: The extents have become larger, and the running commit stores that. Until it ends, a set
        #: bit may be durable for only a part of its extent.
        self._is_resizing = False

    @property
    def crowded(self) -> bool:
        """Whether 7/8 of the slots are in use, so that some should be freed before writes wait."""
        return len(self.hot) >= self.limit - self.limit // 8

    @property
    def hot_extents(self) -> int:
        """The number of extents in the hot regions."""
        return min(len(self.hot) << self.doublings, self.bitmap.bits)

    def missing(self, offset: int, length: int) -> int:
        """Return how many regions of a range are not hot."""
        hot = self.hot
        first = offset >> self.shift
        last = (offset + length - 1) >> self.shift
        if first == last:
            return int(first not in hot)
        return sum(region not in hot for region in range(first, last + 1))

    def has_free_slots(self, regions: int) -> bool:
        """Whether `regions` more regions may become hot.

        A request for more than the whole limit is allowed if the limit is not already exceeded.
        """
        taken = len(self.hot) + self.clearing
        return taken + regions <= self.limit or (regions > self.limit and taken <= self.limit)

    # Setting intents.

    def touch(
        self, offset: int, length: int, number: int, ahead_extents: int = AHEAD_EXTENTS
    ) -> bool:
        """Record write `number`, and return whether it may change the backing.

        That needs durable intents for all its regions, and what `guards.py` asks.
        Unmarked regions are set in the bitmap and added to `coming`. If the result is False, the
        caller must request a commit and hold the data until that is durable. For a sequential
        stream, at least `ahead_extents` following extents are marked as well, if slots are free.
        """
        ready = self.record_change(offset, length)
        first = offset >> self.shift
        last = (offset + length - 1) >> self.shift
        hot = self.hot
        if first == last and first in hot and not (self.coming and first in self.coming):
            hot[first] = number
            return ready
        return self.make_hot(offset, length, number, ahead_extents) and ready

    def record_change(self, offset: int, length: int) -> bool:
        """Do the part of `touch` that `make_hot` leaves out. Return False if a guard holds it."""
        if self.unlinked:
            self.mark_for_unlinked([(offset, length)])
        coverage, ready = self.coverage, True
        if coverage is not None and coverage.is_on:
            coverage.on_change(offset, length)
            if coverage.guards.ranges:
                ready = not coverage.guards.holds_back(offset, length)
        return ready

    def make_hot(
        self, offset: int, length: int, number: int, ahead_extents: int = AHEAD_EXTENTS
    ) -> bool:
        """Set the intents for write `number`, and return whether they are durable.

        Unlike `touch`, it does not record the change itself. The lane's writes wait for their
        intents before they begin, and `on_carried` records them then.
        """
        first = offset >> self.shift
        last = (offset + length - 1) >> self.shift
        hot = self.hot
        ready = True
        is_cold = False
        for region in range(first, last + 1):
            if region not in hot and self._mark(region):
                is_cold = True
            hot[region] = number
            ready = ready and region not in self.coming
        if is_cold and first - 1 in hot:
            self._mark_ahead(last + 1, number, self._ahead_regions(first, ahead_extents))
        elif is_cold:
            self._scatters = True
        return ready

    def on_carried(self, spans: list[tuple[int, int]], first_number: int) -> None:
        """Like `touch`, for the consecutive writes that the lane has begun in hot regions."""
        if self.coverage is not None and self.coverage.is_on:
            self.coverage.on_changes(spans)
        if self.unlinked:
            self.mark_for_unlinked(spans)
        regions_before = len(self.hot)
        number_regions(self.hot, self.shift, spans, first_number)
        assert len(self.hot) == regions_before, "data before its intent"

    def mark_for_unlinked(self, spans: list[tuple[int, int]]) -> None:
        """Record changes (offset, length) that the unlinked replicas lack."""
        for dirty in self.unlinked.values():
            dirty.mark_spans(spans)

    def _ahead_regions(self, first: int, extents: int) -> int:
        """Return how far to mark ahead of a stream: about as far as it is hot behind `first`."""
        doublings = self.doublings
        while 0 < extents < AHEAD_EXTENTS_MAX and first - 1 - (extents >> doublings) in self.hot:
            extents = 2 * extents + 1
        return extents >> doublings

    def _mark_ahead(self, first: int, number: int, regions: int) -> None:
        slots = self.limit - len(self.hot) - self.clearing
        end = ((self.bitmap.bits - 1) >> self.doublings) + 1
        for region in range(first, min(first + min(regions, slots), end)):
            if region not in self.hot and self._mark(region):
                self.hot[region] = number

    def _extents(self, region: int) -> tuple[int, int]:
        """Return a region's first extent, and the one after its last."""
        return region << self.doublings, min((region + 1) << self.doublings, self.bitmap.bits)

    def _mark(self, region: int) -> bool:
        """Set all bits of a region. Return whether one was clear, and now waits for a commit."""
        if self.doublings:
            added = self.bitmap.mark_blocks(*self._extents(region))
        else:
            added = self.bitmap.mark_block(region)
        if not added and not self._is_resizing:
            return False
        self.coming.add(region)
        self._storing.discard(region)
        return True

    @property
    def _is_scattered(self) -> bool:
        """Whether enough commits, with the next one, were for scattered writes."""
        has_enough_commits = self._scatters and self._scatter_commits + 1 >= SCATTER_COMMITS
        return has_enough_commits and len(self.hot) > SCATTER_REGIONS

    @property
    def next_commit_only_marks(self) -> bool:
        """Whether the next commit clears no bit, and leaves the size of the regions as it is."""
        return not (self.has_cleared or (self.may_widen and self._is_scattered))

    def on_commit_begins(self) -> None:
        """Record that a commit is about to take all changed pages of the bitmap.

        Regions widen only here. No other commit runs now, so each write that waits for its intent
        waits for this commit, which stores the wider regions too.
        """
        if self._scatters:
            is_scattered = self._is_scattered
            self._scatters = False
            self._scatter_commits += 1
            if is_scattered:
                self._widen()
        self._storing = set(self.coming)
        if self.coverage is not None:
            self.coverage.guards.on_commit_begins()
        self.has_cleared = False

    def on_commit_done(self) -> None:
        """Record that the bits which the running commit took are durable."""
        self.coming.difference_update(self._storing)
        self._storing.clear()
        if self.coverage is not None:
            self.coverage.guards.on_commit_done()
        self._is_resizing = False

    def durable(self, offset: int, length: int) -> bool:
        """Whether every region of the range has durable intents, so that it may be written."""
        first, last = offset >> self.shift, (offset + length - 1) >> self.shift
        if first == last and first in self.hot:
            return first not in self.coming
        marked = all(is_set for _, is_set in self.bitmap.extents(offset, length))
        return marked and self.coming.isdisjoint(range(first, last + 1))

    # The size of the regions.

    def _widen(self) -> None:
        self._scatter_commits = 0
        if not self.may_widen or self.doublings >= DOUBLINGS_MAX:
            return
        halves, self.hot = self.hot, {}
        self.coming = {region >> 1 for region in self.coming}
        self._set_doublings(self.doublings + 1)
        self._widened_lately = True
        for half, number in halves.items():
            self.hot[half >> 1] = max(number, self.hot.get(half >> 1, 0))
        for region in self.hot:
            self._mark(region)

    def narrow(self) -> None:
        """Halve the regions, unless they have widened since the last call or many are hot.

        No bit changes. A half that is not written again then cools by itself.
        """
        is_calm, self._widened_lately = not self._widened_lately, False
        is_few = len(self.hot) <= max(1, self.limit // NARROW_PART)
        if not (self.doublings and is_calm and is_few) or self.coming or self.clearing:
            return
        self._set_doublings(self.doublings - 1)
        self.hot = {
            half: number
            for region, number in self.hot.items()
            for half in (2 * region, 2 * region + 1)
            if half << self.doublings < self.bitmap.bits
        }

    def reset_width(self, in_flight: list[tuple[int, int, int]]) -> None:
        """Return to single extents at once, unless the writes in flight prevent that for now.

        The hot regions become suspect, and only the extents of these writes (number, offset,
        length) stay hot. No bit changes. The caller must sync before it clears the suspects.
        """
        shift = self.bitmap.block_shift
        extents = sum(((at + n - 1) >> shift) - (at >> shift) + 1 for _, at, n in in_flight)
        if self.coming or self.clearing or extents > self.limit:
            return
        self.connection_ended()
        self._set_doublings(0)
        for number, offset, length in sorted(in_flight):
            self.make_hot(offset, length, number)
            assert self.durable(offset, length), "a write in flight has lost its intent"

    def age(self) -> None:
        """Discount older commits, and return to single extents if nothing is hot."""
        self._scatter_commits //= 2
        if not (self.hot or self.coming or self.clearing):
            self._set_doublings(0)

    def resize(self, size_bytes: int, extent_shift: int) -> None:
        """Take a new size of the volume and of its extents. Call just before `on_commit_begins`."""
        assert size_bytes > self.bitmap.size_bytes or not (self.hot or self.coming)
        self._is_resizing = extent_shift > self.bitmap.block_shift
        self.bitmap.resize(size_bytes, extent_shift)
        self.suspect.resize(size_bytes, extent_shift)
        joined = max(0, extent_shift - self.shift)
        self._set_doublings(max(0, self.shift - extent_shift))
        parts, self.hot = self.hot, {}
        self.coming = {region >> joined for region in self.coming}
        for part, number in parts.items():
            self.hot[part >> joined] = max(number, self.hot.get(part >> joined, 0))
        for region in self.hot:
            self._mark(region)

    def _set_doublings(self, doublings: int) -> None:
        self.doublings = doublings
        self.shift = self.bitmap.block_shift + doublings

    # Clearing intents.

    def any_ended(self, number: int) -> bool:
        """Whether `clear_up_to(number)` would clear a region."""
        return any(last <= number and r not in self.coming for r, last in self.hot.items())

    def clear_up_to(self, number: int) -> int:
        """Clear the hot regions last written at or below `number`, and return how many.

        Suspect extents, and regions that wait for a commit, stay marked.
        """
        rested = [
            region
            for region, last in self.hot.items()
            if last <= number and region not in self.coming
        ]
        return self._clear(rested)

    def free_slots(self, number: int, keep: int) -> int:
        """Clear regions, least recently written first, until only `keep` are hot.

        Only regions last written at or below `number` are eligible. Returns how many were cleared.
        """
        hot = self.hot
        ended = [r for r, last in hot.items() if last <= number and r not in self.coming]
        ended.sort(key=hot.__getitem__)
        return self._clear(ended[: max(0, len(hot) - keep)])

    def rest(self, number: int, *, everything: bool) -> int:
        """Clear regions last written at or below `number`, and return how many.

        With `everything`, clear all of them. Otherwise clear only if slots are scarce, and only
        until half of the slots are free.
        """
        if everything:
            return self.clear_up_to(number)
        return self.free_slots(number, self.limit // 2) if self.crowded else 0

    def _clear(self, regions: list[int]) -> int:
        """Free the slots of these regions. Return how many of them were not wholly suspect."""
        cleared = 0
        for region in regions:
            del self.hot[region]
            cleared += self._clear_unless_suspect(region) > 0
            self.has_cleared = True
        return cleared

    def _clear_unless_suspect(self, region: int) -> int:
        """Clear those extents of a region that are not suspect, and return how many."""
        if not self.doublings:
            return 0 if self.suspect.is_set(region) else self.bitmap.clear_block(region)
        offset = region << self.shift
        length = min(1 << self.shift, self.bitmap.size_bytes - offset)
        bits = 0
        for piece_bytes, is_suspect in self.suspect.extents(offset, length):
            if not is_suspect:
                bits += self.bitmap.clear(offset, piece_bytes)
            offset += piece_bytes
        return bits

    # Suspect intents.

    def connection_ended(self) -> None:
        """Make all hot regions suspect, because write numbers are valid for one connection only."""
        self._mark_hot_in(self.suspect)
        self.hot.clear()

    def clear_suspects(self) -> None:
        """Clear the suspect extents, except in regions that are hot again or wait for a commit.

        The caller must know that both replicas are identical and durable there, or that dirty bits
        cover the extents.
        """
        if not self.suspect.count:
            return
        for region in (*self.hot, *self.coming):
            first, end = self._extents(region)
            self.suspect.clear_blocks(first, end)
        for first, end in self.suspect.runs():
            self.bitmap.clear_blocks(first, end)
            self.has_cleared = True
        self.suspect.clear_all()

    def mark_suspects_in(self, blocks: Bitmap) -> None:
        """Set every block of `blocks` that a suspect extent covers."""
        blocks.merge(self.suspect)

    def mark_all_in(self, blocks: Bitmap) -> None:
        """Set every block of `blocks` that a suspect extent or a hot region covers."""
        blocks.merge(self.suspect)
        self._mark_hot_in(blocks)

    def _mark_hot_in(self, blocks: Bitmap) -> None:
        for region in self.hot:
            start = region << self.shift
            blocks.mark(start, min(1 << self.shift, blocks.size_bytes - start))
