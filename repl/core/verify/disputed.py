"""The listed blocks of which another replica may have the only good copy. A resync spares them.

**No block is spared that this replica serves as data, unless only an operator can judge it.** Such
a block may have a write that a crash has kept from the other replica. That replica's older digest
would then accuse the write, which clients may have read by then.
"""

from __future__ import annotations

from repl.core.model import guards
from repl.core.model.bitmap import Bitmap
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import spans_in
from repl.core.model.differences import Span
from repl.core.model.verify_results import Results
from repl.core.state.volume_state import VolumeState


class Disputed:
    """Those blocks, for this replica as the source of a resync."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        #: Whether the start has followed a crash, and has kept the stored `uncovered`.
        self.has_crashed = False
        #: The listed damage of this replica that writes had replaced at that crash.
        self._overwritten: list[Span] = []

    def on_opened(self, results: Results) -> None:
        """Find the overwritten damage. Call it before the record's guarded ranges change."""
        record, coverage = self._volume.record, self._volume.coverage
        if not (self.has_crashed and coverage.is_on):
            return
        guarded = guards.ranges_of(record.guarded)
        # The guard rule: only a change has uncovered such a block, and has condemned it first.
        self._overwritten = [
            span
            for start, end, _ in results.damage_of(record.node_id).ranges
            for part in spans_within(guarded, start, end - start)
            for span in spans_in(coverage.uncovered, *part, True)
        ]

    def on_peer_in_sync(self) -> None:
        """Forget the overwritten damage once each replica has those writes."""
        if all(peer.is_established for peer in self._volume.others()):
            self._overwritten = []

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
