"""The listed blocks of which another replica may have the only good copy. A resync spares them.

**No block is spared that this replica serves as data, unless only an operator can judge it.** Such
a block may have a write that a crash has kept from the other replica. That replica's older digest
would then accuse the write, which clients may have read by then.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from repl.core.model import guards
from repl.core.model.bitmap import Bitmap
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import spans_in
from repl.core.model.differences import Difference, Differences, Span, is_exact, overlapping
from repl.core.model.verify_results import Results
from repl.core.state.volume_state import VolumeState


class Disputed:
    """Those blocks, for this replica as the source of a resync."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        #: The listed damage of this replica that writes had replaced before its start.
        self._overwritten: list[Span] = []

    def on_opened(self, results: Results) -> None:
        """Find the overwritten damage. Call it before the record's guarded ranges change."""
        self.on_listed(results)
        record = self._volume.record
        if record.has_bare_damage or not self._volume.coverage.is_on:
            return
        # The guard rule: only a change has uncovered such a block, and has condemned it first.
        own = results.damage_of(record.node_id).ranges
        guarded = guards.ranges_of(record.guarded)
        self._overwritten = [
            part for span in self._bare(own) for part in spans_within(guarded, *span)
        ]

    def on_listed(self, results: Results) -> None:
        """Update `has_bare_damage`. Call it before the record's guarded ranges change."""
        volume, record = self._volume, self._volume.record
        own = results.damage_of(record.node_id).ranges
        if record.has_bare_damage:
            has_any = any(self._bare(own))
        else:
            guarded = guards.ranges_of(record.guarded) if volume.coverage.is_on else ()
            # A joined range also has intact blocks, which clients may have written lately.
            new = [e for e in own if is_exact(e) and not _is_within(guarded, e)]
            has_any = any(self._bare(new))
        if has_any != record.has_bare_damage:
            volume.change_record(record.with_bare_damage(has_any))
            volume.commits.request()

    def _bare(self, ranges: Iterable[Difference]) -> Iterator[Span]:
        """Yield the parts of listed ranges that have no digest, and are not condemned."""
        coverage = self._volume.coverage
        for span in spans_within(tuple(ranges), 0, coverage.uncovered.size_bytes):
            for part in spans_in(coverage.uncovered, *span, True) if coverage.is_on else [span]:
                yield from _outside(coverage.condemned.recorded, *part)

    def on_peer_in_sync(self) -> None:
        """Forget the overwritten damage once each replica has those writes."""
        if all(peer.is_established for peer in self._volume.others()):
            self._overwritten = []

    def unproven(self, results: Results) -> list[Span]:
        """Return the differences that are not listed as the damage of any replica."""
        damaged = results.damaged
        spans = spans_within(results.differences, 0, self._volume.size_bytes)
        return [part for span in spans for part in _outside(damaged, *span)]

    def blocks(self, results: Results) -> Bitmap:
        """Return the differences without a proof, and the blocks that are wrong on this replica."""
        volume = self._volume
        like = volume.maps.remaining
        shift = like.block_shift
        size_bytes = like.size_bytes
        blocks = Bitmap(size_bytes, shift, like.page_bytes)
        for span in spans_within(results.differences, 0, size_bytes):
            blocks.mark(*span)
        for start, end, _ in results.damaged:
            blocks.clear_blocks(start >> shift, -(-end >> shift))
        for span in spans_within(results.damage_of(volume.record.node_id).ranges, 0, size_bytes):
            blocks.mark(*span)
        for span in self._overwritten:
            blocks.clear(*span)
        for listed in spans_within(volume.listed, 0, size_bytes):
            for span in volume.coverage.condemned.within(*listed):
                blocks.mark(*span)
        return blocks


def _is_within(ranges: Differences, part: Difference) -> bool:
    return not _outside(ranges, part.start, part.end - part.start)


def _outside(ranges: Differences, offset: int, length: int) -> list[Span]:
    """Return the parts of a range that none of these ranges has."""
    end = offset + length
    found = overlapping(ranges, offset, end)
    starts = [offset, *(each.end for each in found)]
    ends = [*(each.start for each in found), end]
    return [(at, stop - at) for at, stop in zip(starts, ends, strict=True) if at < stop]
