"""Which blocks of a replica have a stored digest that is still valid.

A block is **covered** unless its bit in `uncovered` is set. Every change sets that bit before it
reaches the backing. The digests of an extent are in one **table** of the digest file. An extent
without a bit in `tabled` has no table, and its covered blocks are zeroes.

**A stale digest would undo a write.** So a bit of `uncovered` is cleared only for a block that no
change has touched since before the read that gave its digest. A `ChangeWatch` proves that.
docs/internals/verify.md gives the rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from repl.core.model.bitmap import Bitmap
from repl.core.model.condemned import RANGES_MAX, Condemned, spans_within, whole_blocks
from repl.core.model.differences import (
    BLOCK_BYTES,
    Difference,
    Differences,
    Span,
    first_behind,
    is_exact,
    overlapping,
    revise,
    union,
)
from repl.core.model.guards import Guards

EXTENT_SHIFT: Final = 20
EXTENT_BYTES: Final = 1 << EXTENT_SHIFT
EXTENT_BLOCKS: Final = EXTENT_BYTES // BLOCK_BYTES
#: The stored digest of a block is this many leading bytes of its full digest.
STORED_BYTES: Final = 3
#: Stands for the digest of a lost block whose right content is not known.
LOSS_MARK: Final = bytes(STORED_BYTES)
#: Reads that begin within this time share a watch, because each watch slows every write.
WATCH_SHARED_S: Final = 1.0
WATCHES_MAX: Final = 3
#: A page of a narrow watch has the bits of one extent, or of a few.
_NARROW_PAGE_BYTES: Final = EXTENT_BLOCKS // 8


@dataclass(frozen=True, slots=True)
class Cover:
    """What a reader needs to check a range that begins at `offset` against the digest file."""

    digests_id: int
    offset: int
    length: int
    #: Bit n is set if block n of the range is covered.
    covered: int
    #: The numbers of the range's extents that have a table.
    tabled: tuple[int, ...]
    #: Where the next extent with a table or a condemned block begins, behind the range; else the
    #: volume's end.
    untabled_end: int
    #: The condemned ranges that it meets. Such a block without a digest reads as `LOSS_MARK`.
    condemned: Differences = ()

    @property
    def may_accuse(self) -> bool:
        """Whether a block of the range can be found damaged."""
        return bool(self.covered or self.condemned)

    @property
    def may_accuse_hole(self) -> bool:
        """Whether a hole in the range may be damage."""
        return bool(self.tabled or self.condemned)


class ChangeWatch:
    """The blocks that changes have touched since some reads began, or were about to touch then."""

    def __init__(self, like: Bitmap, now_s: float) -> None:
        self.touched = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
        self.began_s = now_s
        self.users = 0
        #: The volume has grown, or all digests were dropped. No read of this watch counts.
        self.is_void = False

    def untouched(self, offset: int, length: int) -> list[Span]:
        """Return the parts of a range that no change has touched."""
        return [] if self.is_void else spans_in(self.touched, offset, length, False)


class _NarrowWatch(ChangeWatch):
    """The continuation of a watch for a short range. Other changes cost it no time or memory."""

    def __init__(self, wide: ChangeWatch, offset: int, length: int) -> None:
        like = wide.touched
        super().__init__(
            Bitmap(like.size_bytes, like.block_shift, _NARROW_PAGE_BYTES), wide.began_s
        )
        self.users = 1
        self.start = offset
        self.end = offset + length
        self.extents = extents_of(offset, length)
        for span in spans_of(offset, length, set_blocks(like, offset, length)):
            self.touched.mark(*span)

    def on_change(self, offset: int, length: int) -> None:
        """Record a change in one of its extents."""
        # A change beside the range may share a bit with it, but never one of another extent.
        start = max(offset, self.extents.start << EXTENT_SHIFT)
        end = min(offset + length, self.extents.stop << EXTENT_SHIFT)
        self.touched.mark(start, end - start)

    def untouched(self, offset: int, length: int) -> list[Span]:
        is_watched = self.start <= offset and offset + length <= self.end
        assert is_watched, "stale-digest rule: the range was not watched"
        return super().untouched(offset, length)


class Coverage:
    """The two bitmaps, and the watches. `digests_id` is 0 while the replica has no digests."""

    def __init__(
        self,
        uncovered: Bitmap,
        tabled: Bitmap,
        digests_id: int,
        guarded: Differences = (),
        condemned: Differences = (),
        *,
        has_overflowed: bool = False,
    ) -> None:
        self.uncovered = uncovered
        self.guards = Guards(uncovered, guarded)
        self.condemned = Condemned(condemned, has_overflowed=has_overflowed)
        self.condemned.has_digests = self._is_listed_and_covered
        self.condemned.has_unproven_write = self._has_unproven_write
        #: The blocks that were changed while any was condemned, or that a peer lacked at the start.
        self._written = Bitmap(uncovered.size_bytes, uncovered.block_shift, uncovered.page_bytes)
        #: What the results list as damaged on this replica.
        self.listed: Differences = ()
        #: The same, without the blocks that have been replaced since.
        self.damaged: Differences = ()
        #: What they list as damaged on every replica.
        self.lost: Differences = ()
        self.tabled = tabled
        self.digests_id = digests_id
        self.is_on = bool(digests_id)
        self._watches: list[ChangeWatch] = []
        #: The narrow watches by extent, and the range of bytes that has all these extents.
        self._narrow: dict[int, list[_NarrowWatch]] = {}
        self._narrow_start = 0
        self._narrow_end = 0
        #: The uncovered bytes in the extents without a table. Negative until they are counted.
        self._untabled_bytes = -1
        #: The blocks that were covered when a change touched them, since the last snapshot. Such a
        #: block keeps its content until it is saved. None while no snapshot saves blocks.
        self._outgoing: Bitmap | None = None

    def _is_listed_and_covered(self, offset: int, length: int) -> bool:
        # Only listed damage is condemned again when its digest goes.
        is_listed = spans_within(self.damaged, offset, length) == [(offset, length)]
        return is_listed and not self.uncovered.any_in(offset, length)

    def _has_unproven_write(self, offset: int, length: int) -> bool:
        if not length or not self._written.any_in(offset, length):
            return False
        written = spans_in(self._written, offset, length, True)
        return any(self.uncovered.any_in(*span) for span in written)

    def note_unshared(self, dirty: Bitmap) -> None:
        """Record the writes that a peer lacks at a start. Its digests cannot release them."""
        # A bitmap can be large, and so few ranges are not about to be joined.
        if len(self.damaged) + len(self.condemned.ranges) > RANGES_MAX // 2:
            self._written.mark_spans(spans_in(dirty, 0, dirty.size_bytes, True))

    def on_change(self, offset: int, length: int) -> None:
        """Record that a range is about to change."""
        uncovered = self.uncovered
        if self.condemned.ranges:
            self._written.mark(offset, length)
            self.release_for_change(offset, length)
        if not uncovered.all_in(offset, length):
            if self._outgoing is not None:
                self._mark_outgoing(self._outgoing, offset, length)
            self._count(offset, length, uncovered.mark(offset, length))
        for watch in self._watches:
            watch.touched.mark(offset, length)
        if offset < self._narrow_end and self._narrow_start < offset + length:
            self._tell_narrow(offset, length)

    def marks_damage_in(self, offset: int, length: int) -> bool:
        """Return whether a change of a range would remove a guarded digest or a condemnation."""
        is_guarded = self.is_on and self.guards.has_digest_in(offset, length)
        return is_guarded or bool(self.condemned.within(offset, length))

    def release_condemned(self, offset: int, length: int) -> None:
        """Record that the whole blocks of a range are the data, also for the snapshots."""
        self.condemned.release(offset, length, self.uncovered.size_bytes)

    def release_for_change(self, offset: int, length: int) -> None:
        """Record that the whole blocks of a range are about to become the data.

        For the snapshots and after a crash, they stay condemned until `Condemned.record_release`.
        """
        self.condemned.release_for_change(offset, length, self.uncovered.size_bytes)

    def uncondemned_damage(self, offset: int, length: int) -> list[Span]:
        """Return the whole blocks of a range whose listed damage only their digests prove."""
        if not self.is_on:
            return []  # without digests, no write would release a condemned block
        start, end = whole_blocks(offset, length, self.uncovered.size_bytes)
        listed = spans_within(self.damaged, start, max(0, end - start))
        # A block that is still listed, but uncovered, may have been overwritten since.
        covered = [part for span in listed for part in spans_in(self.uncovered, *span, False)]
        return [span for span in covered if spans_within(self.condemned.recorded, *span) != [span]]

    def damage_beside(self, offset: int, length: int) -> list[Span]:
        """Return the `uncondemned_damage` that a change would uncover without replacing it."""
        size_bytes = self.uncovered.size_bytes
        bit_bytes = max(BLOCK_BYTES, 1 << self.uncovered.block_shift)
        start = offset - offset % bit_bytes
        end = min(offset + length + -(offset + length) % bit_bytes, size_bytes)
        first, last = whole_blocks(offset, length, size_bytes)
        if first >= last:
            return self.uncondemned_damage(start, end - start)
        before = self.uncondemned_damage(start, first - start)
        return before + self.uncondemned_damage(last, end - last)

    def condemned_parts(self, offset: int, length: int) -> list[Span]:
        """Return the parts of a change that lie in condemned blocks which it does not replace."""
        first, last = whole_blocks(offset, length, self.uncovered.size_bytes)
        if first >= last:
            return self.condemned.within(offset, length)
        before = self.condemned.within(offset, first - offset)
        return before + self.condemned.within(last, offset + length - last)

    def condemn(self, spans: list[Span]) -> None:
        """Condemn these blocks. A full set leaves out only those that have a digest."""
        self.condemned.add(spans)
        left_out = [span for span in spans if self.condemned.within(*span) != [span]]
        if bare := [part for span in left_out for part in spans_in(self.uncovered, *span, True)]:
            self.condemned.add_for_change(bare)

    def condemn_listed(self, spans: list[Span]) -> None:
        """Condemn the `uncondemned_damage` of ranges that lose their digests.

        That includes the good blocks of a joined range, which another replica's digests release.
        """
        damaged = [part for span in spans for part in self.uncondemned_damage(*span)]
        self.condemned.add_all([part for span in damaged for part in self._unexcused(*span)])

    def condemn_for_change(self, spans: list[Span]) -> None:
        """Condemn these listed blocks, except those on which all replicas may agree."""
        self.condemned.add_for_change([part for span in spans for part in self._unexcused(*span)])

    def condemn_before_change(self, offset: int, length: int) -> bool:
        """Record the listed damage that a write replaces. True if a commit must store that."""
        self.condemned.keep_for_change([(offset, length)])
        damaged = self.uncondemned_damage(offset, length)
        if damaged:
            self.condemned.add_released(damaged)
        return bool(damaged)

    def condemn_beside(self, offset: int, length: int) -> None:
        """Condemn the listed damage that is about to lose its digest together with a range."""
        if damaged := self.damage_beside(offset, length):
            self.condemn_for_change(damaged)

    def condemn_before_resize(self, block_shift: int) -> None:
        """Condemn the listed damage that may come to share its bit with an uncovered block."""
        if not self.is_on:
            return
        end = self.uncovered.size_bytes
        # Bits that keep their size join only the last blocks with the new space.
        start = 0 if block_shift > self.uncovered.block_shift else end - end % (1 << block_shift)
        self.condemn_listed([(start, end - start)])

    def condemn_voided(self, intact: Bitmap) -> None:
        """Condemn the listed damage that only a damaged page of the metadata has uncovered."""
        listed = self._unexcused(0, intact.size_bytes)
        were_covered = [part for span in listed for part in spans_in(intact, *span, False)]
        voided = [part for span in were_covered for part in spans_in(self.uncovered, *span, True)]
        self.condemned.add_all(voided)

    def _unexcused(self, offset: int, length: int) -> list[Span]:
        """Return the parts of listed damage, without those on which all replicas may agree.

        Any other lost block is condemned already, unless the set has had no room for it.
        """
        end = offset + length
        listed = overlapping(self.damaged, offset, end)
        is_crowded = len(self.damaged) + len(self.condemned.recorded) >= RANGES_MAX
        if is_crowded or self.condemned.has_overflowed:
            return spans_within(listed, offset, length)
        # A joined range also has blocks that are not lost.
        for lost in filter(is_exact, overlapping(self.lost, offset, end)):
            listed = revise(listed, lost.start, lost.end, [], 0)
        return spans_within(listed, offset, length)

    def on_replaced(self, offset: int, length: int) -> None:
        """Record a durable heal or repair. The results tell of it only later."""
        self.release_condemned(offset, length)
        self.damaged = revise(self.damaged, offset, offset + length, [], 0)

    def on_contradicted(self, offset: int, length: int) -> None:
        """Record that a range differs from its digests. A disk may have dropped its heal."""
        spans = spans_within(self.listed, offset, length)
        lacking = [span for span in spans if spans_within(self.damaged, *span) != [span]]
        if lacking:
            self.damaged = union(self.damaged, _as_ranges(lacking))

    def on_examined(self, offset: int, length: int, intact: int) -> None:
        """Take the blocks that match their digests out of the joined ranges of `damaged`.

        `intact` is their mask. A write that has waited for the check arrives before the results.
        """
        end = offset + length
        if intact and not all(map(is_exact, overlapping(self.damaged, offset, end))):
            doubted = mask_of(offset, spans_within(self.damaged, offset, length)) & ~intact
            self.damaged = revise(self.damaged, offset, end, spans_of(offset, length, doubted), 0)

    def with_damage(self, offset: int, length: int, different: bytes, damaged: list[Span]) -> bytes:
        """Add the `damaged` and the condemned blocks to the bits of a resync's comparison.

        A client may have written just that content. Only a copy releases such a block, and drops
        the digest of the former content, which would accuse the write on each replica.
        """
        shift = self.uncovered.block_shift
        bits = int.from_bytes(different, "little")
        for start, size in damaged + self.condemned.within(offset, length):
            first = (start - offset) >> shift
            last = (start + size - 1 - offset) >> shift
            bits |= (2 << last) - (1 << first)
        return bits.to_bytes(len(different), "little")

    def on_changes(self, spans: list[Span]) -> None:
        """Like `on_change`, for many changes that have begun."""
        for span in spans if self.condemned.recorded else ():
            self.release_condemned(*span)
        were_covered = self.uncovered.mark_spans(spans)
        if self._outgoing is not None:
            self._outgoing.mark_spans(were_covered)
        if self._untabled_bytes >= 0 and self.tabled.count < self.tabled.bits:
            shift = self.uncovered.block_shift
            for offset, length in were_covered:
                self._count(offset, length, -(-length >> shift))
        for watch in self._watches:
            watch.touched.mark_spans(spans)
        start = self._narrow_start
        end = self._narrow_end
        for offset, length in spans if end else ():
            if offset < end and start < offset + length:
                self._tell_narrow(offset, length)

    def _tell_narrow(self, offset: int, length: int) -> None:
        narrow = self._narrow
        extents = extents_of(offset, length)
        # A zeroing may have millions of extents.
        for extent in extents if len(extents) <= len(narrow) else narrow:
            for watch in narrow.get(extent, ()):
                watch.on_change(offset, length)

    def _mark_outgoing(self, outgoing: Bitmap, offset: int, length: int) -> None:
        uncovered = self.uncovered
        if length > EXTENT_BYTES:
            for start, size in spans_in(uncovered, offset, length, False):
                outgoing.mark(start, size)
            return
        # For a write, `spans_in` would take longer than all else that the core does.
        first = offset >> uncovered.block_shift
        end = ((offset + length - 1) >> uncovered.block_shift) + 1
        for block in range(first, end + 1):
            if block == end or uncovered.is_set(block):
                if first < block:
                    outgoing.mark_blocks(first, block)
                first = block + 1

    def on_repair(self, offset: int, length: int) -> None:
        """Record a change that no snapshot saves. The old digests then describe nothing.

        Its condemned blocks stay so, until the caller has made the change durable.
        """
        self.condemn_beside(offset, length)
        self.on_change(offset, length)
        self.condemned.cancel_release(offset, length)
        if self._outgoing is not None:
            shift = self._outgoing.block_shift
            self._outgoing.clear_blocks(offset >> shift, ((offset + length - 1) >> shift) + 1)

    def track_outgoing(self, is_wanted: bool) -> None:
        """Forget the outgoing blocks. If wanted, every later change must wait for its save."""
        like = self.uncovered
        blank = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
        self._outgoing = blank if is_wanted else None

    @property
    def has_outgoing(self) -> bool:
        """Whether `covers_of_unsaved` also knows the blocks that wait for their save."""
        return self._outgoing is not None

    @property
    def covers_any_unsaved(self) -> bool:
        """Whether `has_outgoing`, and `covers_of_unsaved` may find a cover for some range."""
        if self._outgoing is None or not self.is_on:
            return False
        if self.condemned.recorded:
            return True
        return bool(self._outgoing.count) or self.uncovered.count < self.uncovered.bits

    def covers_of_unsaved(self, offset: int, length: int) -> list[Cover]:
        """Describe a range for a snapshot, with a cover for each extent that has a digest for it.

        The covers hold only for blocks that the live delta still lacks after the check.
        """
        assert not offset % BLOCK_BYTES, "a cover begins on a block"
        covers: list[Cover] = []
        end = min(offset + length, self.uncovered.size_bytes) if self.is_on else offset
        while offset < end:
            size = min(end - offset, EXTENT_BYTES - offset % EXTENT_BYTES)
            covered = set_blocks(self.uncovered, offset, size) ^ _all_blocks(size)
            if self._outgoing is not None:
                covered |= set_blocks(self._outgoing, offset, size)
            condemned = overlapping(self.condemned.recorded, offset, offset + size)
            condemned = self._with_listed(condemned, offset, size)
            if covered or condemned:
                extent = offset >> EXTENT_SHIFT
                tabled = (extent,) if self.tabled.is_set(extent) else ()
                covers.append(
                    Cover(self.digests_id, offset, size, covered, tabled, offset + size, condemned)
                )
            offset += size
        return covers

    def cover_to_send(self, offset: int, length: int) -> Cover:
        """Like `cover`, for the source of a resync."""
        cover = self.cover(offset, length)
        return replace(cover, condemned=self._with_listed(cover.condemned, offset, length))

    def _with_listed(self, condemned: Differences, offset: int, length: int) -> Differences:
        """Add the listed damage of a range. Its table may be damaged, which no scan has noticed."""
        if not self.damaged:
            return condemned
        damaged = self.uncondemned_damage(offset, length)
        spans = [part for span in damaged for part in self._unexcused(*span)]
        return union(condemned, _as_ranges(spans))

    def cover_to_keep(self, extent: int) -> Cover:
        """Describe the digests that an extent's table must keep when it is written again.

        A snapshot's save still compares the outgoing blocks with theirs.
        """
        offset, length = self.span_of(extent)
        cover = replace(self.cover(offset, length), condemned=())
        if self._outgoing is None:
            return cover
        return replace(cover, covered=cover.covered | set_blocks(self._outgoing, offset, length))

    def span_of(self, extent: int) -> Span:
        """Return the range of an extent. The last one may be short."""
        offset = extent << EXTENT_SHIFT
        return offset, min(EXTENT_BYTES, self.uncovered.size_bytes - offset)

    def uncover(self, offset: int, length: int) -> None:
        """Drop the digests of a range that does not change, and condemn its listed damage."""
        if damaged := self.uncondemned_damage(offset, length) + self.damage_beside(offset, length):
            self.condemned.keep_for_change([(offset, length)])
            self.condemn_for_change(damaged)
        self._count(offset, length, self.uncovered.mark(offset, length))

    def _count(self, offset: int, length: int, blocks: int) -> None:
        """Record that a range has so many more uncovered blocks, or fewer."""
        if self._untabled_bytes < 0 or not blocks or self.tabled.all_in(offset, length):
            return
        is_in_one = offset >> EXTENT_SHIFT == (offset + length - 1) >> EXTENT_SHIFT
        if is_in_one or not self.tabled.any_in(offset, length):
            self._untabled_bytes += blocks << self.uncovered.block_shift
        else:
            self._untabled_bytes = -1

    def on_hole_zeroed(self, offset: int, length: int) -> None:
        """Record a zeroing that needs no intent, because the range is a hole on the primary.

        The hole may itself be damage, so a digest may describe other content there. That includes
        one which is not stored yet.
        """
        self.release_for_change(offset, length)
        for span in self.not_known_as_zeroes(offset, length):
            self.on_change(*span)

    def not_known_as_zeroes(self, offset: int, length: int) -> list[Span]:
        """Return the parts of a range in which a hole may be damage, in any order.

        Only a covered block outside the tables is known to be zeroes. Without digests, nothing
        could tell, and the answer is empty.
        """
        if not self.is_on:
            return []
        spans = spans_in(self.tabled, offset, length, True)
        for untabled in spans_in(self.tabled, offset, length, False):
            spans += spans_in(self.uncovered, *untabled, True)
        return spans

    def restart(self, digests_id: int, *, is_zeroes: bool) -> None:
        """Drop all digests. The caller has emptied both bitmaps."""
        self.digests_id, self.is_on = digests_id, bool(digests_id)
        self._void_watches()
        self.guards.on_maps_replaced()
        self.track_outgoing(self.has_outgoing)
        if self.is_on and not is_zeroes:
            self.uncovered.mark_all()

    def resize(self, size_bytes: int, block_shift: int) -> None:
        """Take a new size. New space reads as zeroes, and so is covered."""
        end = min(size_bytes, self.uncovered.size_bytes)
        # The last extent's table, or one that is being stored, has no digests for the new space.
        has_table = self.is_watched or self.tabled.is_set((end - 1) >> EXTENT_SHIFT)
        self._void_watches()
        self.uncovered.resize(size_bytes, block_shift)
        self._written.resize(size_bytes, block_shift)
        self.tabled.resize(size_bytes, EXTENT_SHIFT)
        self.guards.on_maps_replaced()
        self.track_outgoing(self.has_outgoing)
        if self.is_on and end % BLOCK_BYTES:
            self.uncovered.mark(end - 1, 1)  # its digest is that of a short block
        rest_bytes = min(-end % EXTENT_BYTES, size_bytes - end)
        if self.is_on and has_table and rest_bytes:
            self.uncovered.mark(end, rest_bytes)

    def _void_watches(self) -> None:
        for watch in self._watches:
            watch.is_void = True
        for narrow in self._narrow.values():
            for watch in narrow:
                watch.is_void = True
        self._watches = []
        self._narrow = {}
        self._bound_narrow()
        self._untabled_bytes = -1

    def cover(self, offset: int, length: int) -> Cover:
        """Describe a range that begins on a block."""
        covered = set_blocks(self.uncovered, offset, length) ^ _all_blocks(length)
        extents = extents_of(offset, length)
        tabled = tuple([extent for extent in extents if self.tabled.is_set(extent)])
        behind = self.tabled.next_run((offset + length) >> EXTENT_SHIFT)
        untabled_end = self.tabled.size_bytes if behind is None else behind[0] << EXTENT_SHIFT
        if (ahead := first_behind(self.condemned.ranges, offset + length)) is not None:
            untabled_end = min(untabled_end, ahead.start >> EXTENT_SHIFT << EXTENT_SHIFT)
        untabled_end = max(untabled_end, offset + length)
        condemned = overlapping(self.condemned.ranges, offset, offset + length)
        return Cover(self.digests_id, offset, length, covered, tabled, untabled_end, condemned)

    def cover_if_any(self, offset: int, length: int) -> Cover | None:
        """Like `cover`, and fast for a short range. None if no block of it is covered."""
        covered = set_blocks(self.uncovered, offset, length) ^ _all_blocks(length)
        if not covered:
            return None
        extents = extents_of(offset, length)
        tabled = tuple([extent for extent in extents if self.tabled.is_set(extent)])
        return Cover(self.digests_id, offset, length, covered, tabled, offset + length)

    @property
    def share(self) -> float:
        """The covered part of the data. Space that was never written, or is a hole, is no data."""
        if self._untabled_bytes < 0:
            gaps = spans_in(self.tabled, 0, self.tabled.size_bytes, False)
            self._untabled_bytes = sum([self._uncovered_bytes(*gap) for gap in gaps])
        uncovered_bytes = self.uncovered.set_bytes
        data_bytes = max(self.tabled.set_bytes + self._untabled_bytes, uncovered_bytes)
        return 1 - uncovered_bytes / data_bytes if data_bytes else 1.0

    def _uncovered_bytes(self, offset: int, length: int) -> int:
        return sum([size for _at, size in spans_in(self.uncovered, offset, length, True)])

    def on_tabled(self, extent: int) -> None:
        """Record that an extent has a durable table."""
        if self.tabled.mark_blocks(extent, extent + 1) and self._untabled_bytes > 0:
            self._untabled_bytes -= self._uncovered_bytes(*self.span_of(extent))

    def watch(
        self, now_s: float, in_flight: Iterable[Span], exact: Iterable[Span] = ()
    ) -> ChangeWatch:
        """Return a tracker of the blocks that are written from now on. Call it before a read.

        The caller passes the byte ranges of the in-flight writes as `in_flight`, and the tracker
        counts them as written too. Callers share a tracker, so it may also report a write that had
        completed before this call. It reports no such write within the ranges of `exact`.
        """
        watches = self._watches
        is_old = not watches or now_s - watches[-1].began_s >= WATCH_SHARED_S
        is_inexact = bool(watches) and any(watches[-1].touched.any_in(*span) for span in exact)
        if is_inexact or (is_old and len(watches) < WATCHES_MAX):
            watches.append(ChangeWatch(self.uncovered, now_s))
            for offset, length in in_flight:
                watches[-1].touched.mark(offset, length)
        watches[-1].users += 1
        return watches[-1]

    def narrow(self, watch: ChangeWatch, offset: int, length: int) -> ChangeWatch:
        """Exchange one use of a watch for a watch of a short range, which begins on a block."""
        if watch.is_void:
            return watch
        narrow = _NarrowWatch(watch, offset, length)
        for extent in narrow.extents:
            self._narrow.setdefault(extent, []).append(narrow)
        self._bound_narrow()
        self.release(watch)
        return narrow

    def release(self, watch: ChangeWatch) -> None:
        """End one use of a watch."""
        watch.users -= 1
        if watch.users or watch.is_void:
            return
        if not isinstance(watch, _NarrowWatch):
            self._watches.remove(watch)
            return
        for extent in watch.extents:
            self._narrow[extent].remove(watch)
            if not self._narrow[extent]:
                del self._narrow[extent]
        self._bound_narrow()

    def _bound_narrow(self) -> None:
        self._narrow_start = min(self._narrow, default=0) << EXTENT_SHIFT
        self._narrow_end = max(self._narrow, default=-1) + 1 << EXTENT_SHIFT

    @property
    def is_watched(self) -> bool:
        """Whether any watch is in use."""
        return bool(self._watches or self._narrow)

    def on_stored(self, watch: ChangeWatch, offset: int, length: int) -> None:
        """Cover the untouched part of a range. Its digests, and `tabled`, must be durable."""
        assert watch.users > 0, "stale-digest rule: the watch has ended"
        for span in watch.untouched(offset, length):
            self._count(span[0], span[1], -self.uncovered.clear(span[0], span[1]))
            self.guards.on_covered(span[0], span[1])

    def uncovered_extents(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield each extent from `first` to `last` (exclusive) that has uncovered blocks.

        It comes with the mask of these blocks.
        """
        shift = EXTENT_SHIFT - self.uncovered.block_shift
        extent = first
        while extent < min(last, self.tabled.bits):
            if mask := set_blocks(self.uncovered, *self.span_of(extent)):
                yield extent, mask
                extent += 1
            elif (run := self.uncovered.next_run(extent << shift)) is not None:
                extent = run[0] >> shift
            else:
                return


def extents_of(offset: int, length: int) -> range:
    """Return the numbers of the extents that a range touches."""
    return range(offset >> EXTENT_SHIFT, (offset + length - 1 >> EXTENT_SHIFT) + 1)


def _as_ranges(spans: list[Span]) -> Differences:
    return tuple([Difference(at, at + size, size) for at, size in spans])


def _all_blocks(length: int) -> int:
    return (1 << -(-length // BLOCK_BYTES)) - 1


def set_blocks(bitmap: Bitmap, offset: int, length: int) -> int:
    """Return the mask of a short range's set blocks. `spans_in` would convert a whole page."""
    shift = bitmap.block_shift
    if length == BLOCK_BYTES:
        return int(bitmap.is_set(offset >> shift))  # as for most reads of a client
    count = (offset + length - 1 >> shift) + 1 - (offset >> shift)
    page_bits = bitmap.page_bytes * 8
    page_no, bit = divmod(offset >> shift, page_bits)
    pages = b"".join(map(bitmap.page, range(page_no, page_no + (bit + count - 1) // page_bits + 1)))
    bits = int.from_bytes(pages[bit >> 3 : bit + count + 7 >> 3], "little") >> (bit & 7)
    bits &= (1 << count) - 1
    width = (1 << shift) // BLOCK_BYTES
    if width == 1:
        return bits
    mask = int(f"{bits:b}".replace("0", "0" * width).replace("1", "1" * width), 2)
    return mask >> offset // BLOCK_BYTES % width & _all_blocks(length)


def spans_in(bitmap: Bitmap, offset: int, length: int, value: bool) -> list[Span]:
    """Return the parts of a range whose bits have this value."""
    spans: list[Span] = []
    for piece_bytes, is_set in bitmap.extents(offset, length):
        if is_set == value:
            spans.append((offset, piece_bytes))
        offset += piece_bytes
    return spans


def mask_of(start: int, spans: Iterable[Span]) -> int:
    """Return a number whose bit n is set if a span touches block n, counted from `start`."""
    mask = 0
    for offset, length in spans:
        first, end = (offset - start) // BLOCK_BYTES, -(-(offset + length - start) // BLOCK_BYTES)
        mask |= (1 << end) - (1 << first)
    return mask


def spans_of(offset: int, length: int, mask: int) -> list[Span]:
    """Return the blocks of a range that `mask` selects. The last block may be short."""
    spans: list[Span] = []
    mask &= (1 << -(-length // BLOCK_BYTES)) - 1
    while mask:
        lowest = mask & -mask
        behind = (mask + lowest) & ~mask
        start = (lowest.bit_length() - 1) * BLOCK_BYTES
        end = min((behind.bit_length() - 1) * BLOCK_BYTES, length)
        spans.append((offset + start, end - start))
        mask &= -behind
    return spans
