"""The blocks of this replica that are known not to be the data, with or without a digest.

**The condemnation rule.** A block leaves this set only on positive evidence: a change of the whole
block, content that matches its digest, or an operator's repair. **A client's change stores its
release when the snapshots have saved the block and the new data is durable, and is acknowledged
only then.** So no crash lets known damage pass for data, or leaves an acknowledged write
unreadable.

**The overflow rule.** A full set omits only blocks that keep their digests. Otherwise it joins
the closest ranges, and so condemns the blocks between them. **Once it has omitted a block, each
block that contradicts its digest counts as condemned.** docs/internals/verify.md has more.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

from repl.core.model.differences import (
    BLOCK_BYTES,
    Difference,
    Differences,
    Span,
    bounded,
    overlapping,
    union,
)

#: The volume record holds so many ranges. One more must still be within the limit of `union`.
RANGES_MAX: Final = 999


class Condemned:
    """The condemned blocks of one replica. Every byte of each range is condemned."""

    def __init__(self, ranges: Differences, *, has_overflowed: bool = False) -> None:
        self.ranges = ranges
        #: Whether the set has omitted blocks at `RANGES_MAX`. Only their digests identify them.
        self.has_overflowed = has_overflowed
        #: What the volume record and the snapshots go by: also the blocks that are being changed.
        self.recorded = ranges
        #: They include those of the stored record, and of each record that may become that.
        self.maybe_stored = ranges
        #: The ranges that are about to lose their digests. A full set omits none of their blocks.
        self._kept: Differences = ()
        #: Puts `recorded` and `has_overflowed` into the volume record.
        self.on_changed: Callable[[], None] = lambda: None
        #: Returns whether each block of a range (offset, length) is listed, and has a digest.
        self.has_digests: Callable[[int, int], bool] = lambda _offset, _length: False
        #: Returns whether a range has a write that no digest of any replica may prove right.
        self.has_unproven_write: Callable[[int, int], bool] = lambda _offset, _length: False

    def within(self, offset: int, length: int) -> list[Span]:
        """Return the condemned parts of a range."""
        return spans_within(self.ranges, offset, length)

    def add(self, spans: list[Span]) -> None:
        """Condemn blocks that keep their digests, until the set has `RANGES_MAX` ranges."""
        ranges = _with(self.ranges, spans)
        recorded = _with(self.recorded, spans)
        if any(
            spans_within(each, *span) != [span] for each in (ranges, recorded) for span in spans
        ):
            self._set_overflowed(True)
        self._set(ranges, recorded)

    def add_all(self, spans: list[Span]) -> None:
        """Condemn all these blocks, and give up no other: any block may lose its digest now."""
        if spans:
            self._set_joined(_merged(self.ranges, _exact(spans)), self.recorded, -1)

    def add_for_change(self, spans: list[Span]) -> None:
        """Condemn all these blocks, which lack their digests or lose them in a change."""
        added = _exact(spans)
        self._set_fitted(_merged(self.ranges, added), _merged(self.recorded, added), spans)

    def keep_for_change(self, spans: list[Span]) -> None:
        """Omit no block of these ranges any more. Their digests go after the next commit."""
        left = [span for each in self._kept for span in self._recorded_in(each)]
        self._kept = _merged(_exact(left), _exact(spans))

    def _recorded_in(self, part: Difference) -> list[Span]:
        return spans_within(self.recorded, part.start, part.end - part.start)

    def release(self, offset: int, length: int, size_bytes: int) -> None:
        """Release the whole blocks of a range. The volume's last block may be short."""
        start, end = whole_blocks(offset, length, size_bytes)
        ranges = _without(self.ranges, start, end)
        self._set_fitted(ranges, _without(self.recorded, start, end), [(start, end - start)])

    def release_for_change(self, offset: int, length: int, size_bytes: int) -> None:
        """Like `release`, but the blocks stay in `recorded` until `record_release`."""
        start, end = whole_blocks(offset, length, size_bytes)
        self._set_fitted(_without(self.ranges, start, end), self.recorded, [(start, end - start)])

    def add_released(self, spans: list[Span]) -> None:
        """Put blocks into `recorded`, because a change is about to remove their digests."""
        self._set_fitted(self.ranges, _merged(self.recorded, _exact(spans)), spans)

    def cancel_release(self, offset: int, length: int) -> None:
        """Condemn again what a change has released, because it may never reach the backing."""
        self.add_all(spans_within(self.recorded, offset, length))

    def is_releasing(self, offset: int, length: int) -> bool:
        """Return whether a range has a block that has left `ranges`, but not `recorded`."""
        return spans_within(self.recorded, offset, length) != self.within(offset, length)

    def record_release(self, offset: int, length: int) -> None:
        """Put a change's release into the record. The snapshots must have saved its blocks."""
        if self.is_releasing(offset, length):
            start, end = offset - offset % BLOCK_BYTES, offset + length
            end += -end % BLOCK_BYTES
            left = _without(self.recorded, start, end)
            self._set_fitted(self.ranges, _merged(left, self.ranges), [(start, end - start)])

    def holds_back(self, offset: int, length: int) -> bool:
        """Return whether a range has a block that has left `recorded`, and may still be stored."""
        # That includes a change to a part of a block, which a repair may just have released.
        stored = spans_within(self.maybe_stored, offset, length)
        return stored != spans_within(self.recorded, offset, length)

    def on_stored(self) -> None:
        """Record that the stored record has exactly `recorded`."""
        self.maybe_stored = self.recorded

    def on_no_damage_left(self) -> None:
        """Record that the replica lists no damage. So no omitted block is damaged either."""
        self._set_overflowed(False)

    def _set_overflowed(self, has_overflowed: bool) -> None:
        if has_overflowed != self.has_overflowed:
            self.has_overflowed = has_overflowed
            self.on_changed()

    def _set_fitted(self, ranges: Differences, recorded: Differences, changing: list[Span]) -> None:
        """Keep the overflow rule. The digests of the `changing` blocks protect nothing."""
        excess = max(len(ranges), len(recorded)) - RANGES_MAX
        if excess <= 0:
            self._set(ranges, recorded)
            return
        protected = (
            each
            for each in sorted(recorded, key=lambda each: each.differing_bytes)
            if self.has_digests(each.start, each.differing_bytes)
            if not any(spans_within((each,), *span) for span in changing)
            if not overlapping(self._kept, each.start, each.end)
        )
        for spare in islice(protected, excess):
            self._set_overflowed(True)
            ranges = _without(ranges, spare.start, spare.end)
            recorded = _without(recorded, spare.start, spare.end)
        self._set_joined(ranges, recorded, changing[0][0])

    def _set_joined(self, ranges: Differences, recorded: Differences, kept_at: int) -> None:
        goes_last = self.has_unproven_write
        ranges = joined_to(ranges, RANGES_MAX, kept_at, goes_last)
        self._set(ranges, joined_to(_merged(recorded, ranges), RANGES_MAX, kept_at, goes_last))

    def _set(self, ranges: Differences, recorded: Differences) -> None:
        if (ranges, recorded) != (self.ranges, self.recorded):
            self.ranges = ranges
            self.recorded = recorded
            self.maybe_stored = union(self.maybe_stored, recorded)
            self.on_changed()


def _with(ranges: Differences, spans: list[Span]) -> Differences:
    for offset, length in spans:
        wider = union(ranges, (Difference(offset, offset + length, length),))
        ranges = wider if len(wider) <= RANGES_MAX else ranges
    return ranges


def _without(ranges: Differences, start: int, end: int) -> Differences:
    if start >= end or not overlapping(ranges, start, end):
        return ranges
    before = spans_within(ranges, 0, start)
    behind = spans_within(ranges, end, max(0, ranges[-1].end - end))
    return _exact(before + behind)


def _exact(spans: list[Span]) -> Differences:
    return tuple([Difference(at, at + size, size) for at, size in spans])


def _merged(one: Differences, other: Differences) -> Differences:
    """Like `union`, but without a limit."""
    merged: list[Difference] = []
    for each in sorted([*one, *other]):
        if merged and each.start <= merged[-1].end:
            start, end = merged[-1].start, max(merged[-1].end, each.end)
            merged[-1] = Difference(start, end, end - start)
        else:
            merged.append(each)
    return tuple(merged)


def joined_to(
    ranges: Differences,
    count_max: int,
    kept_at: int = -1,
    goes_last: Callable[[int, int], bool] | None = None,
) -> Differences:
    """Return at most so many ranges. `bounded` closes gaps, except the one at `kept_at`."""
    if len(ranges) <= count_max:
        return ranges
    joined = bounded(list(ranges), kept_at, count_max, goes_last)
    return tuple([Difference(start, end, end - start) for start, end, _ in joined])


def spans_within(ranges: Differences, offset: int, length: int) -> list[Span]:
    """Return the parts of these ranges that lie in a range."""
    end = offset + length
    found = overlapping(ranges, offset, end) if length else ()
    cut = [(max(each.start, offset), min(each.end, end)) for each in found]
    return [(start, stop - start) for start, stop in cut]


def whole_blocks(offset: int, length: int, size_bytes: int) -> tuple[int, int]:
    """Return the start and the end of the blocks that lie wholly in a range."""
    end = offset + length
    return offset + -offset % BLOCK_BYTES, end if end >= size_bytes else end - end % BLOCK_BYTES
