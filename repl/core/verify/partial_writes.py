"""Writes that would remove the digest of a listed damaged block without replacing the block.

**The partial-write rule.** Such a block is healed first. If this node cannot get its content, a
write to a part of it is rejected, as a disk rejects one to a part of a bad sector. Otherwise the
damaged rest of the block would pass for data, and a resync would copy it over the good one.

Above 1 TiB, that also holds for a write to another block with the same bit in `uncovered`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from repl.core.model.differences import BLOCK_BYTES, Differences, Span, overlapping
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import Fetched
from repl.core.model.verify_results import Results
from repl.core.replication.heals import Verdict
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.state import VerifyState
from repl.core.verify.urgent import Urgent

#: A replica that is joining gets no further resync, so a heal waits until it has joined.
_IN_SYNC: Final = (Phase.JOINING, Phase.ESTABLISHED)


class PartialWrites:
    """Finds and heals the damage that a write would uncover without replacing it."""

    def __init__(
        self,
        volume: VolumeState,
        state: VerifyState,
        results: Callable[[], Results],
        urgent: Urgent,
        publish: Callable[[], None],
    ) -> None:
        self._volume = volume
        self._state = state
        self._results = results
        self._urgent = urgent
        self._publish = publish

    def judge(self, span: Span) -> Verdict:
        """Return `PROCEED` or `HEAL_FIRST` for a write to `span`. This changes nothing."""
        if self._damage_in(self.rests_of(span)) and self._volume.coverage.is_on:
            return Verdict.HEAL_FIRST
        return Verdict.PROCEED

    def heal(self, span: Span, then: Callable[[Verdict], None]) -> None:
        """Heal the blocks for that write. `then` gets `PROCEED` or `REJECT`, perhaps at once."""
        offset, length = span
        rests = self.rests_of(span)

        def on_healed(healed: Fetched) -> None:
            self._publish()  # a replica refuses the write as long as its list has the block
            lost = (
                _within(self._state.damaged, rests) if healed.is_interrupted else healed.unreadable
            )
            if lost and self._is_rolling_back:
                # A rollback cannot end without each of its writes.
                self._volume.coverage.condemn_beside(offset, length)
                lost = [each for each in lost if _shares_a_block(each, offset, offset + length)]
            if lost:
                then(Verdict.REJECT)
            else:
                then(Verdict.PROCEED)

        # If its heal fails, another replica refuses the write only if it knows of its damage.
        self._publish()
        self._urgent.heal_for_write(self._damage_in(rests), on_healed)

    @property
    def _is_rolling_back(self) -> bool:
        record = self._volume.record
        return bool(record.lineage and record.generation.rollback_to)

    def rests_of(self, span: Span) -> list[tuple[int, int]]:
        """Return (start, end) of the parts of its first and last block that a write leaves."""
        volume = self._volume
        offset, length = span
        end = offset + length
        # A write uncovers whole blocks of the bitmap, which may be larger than a digest's.
        unit_bytes = max(BLOCK_BYTES, 1 << volume.coverage.uncovered.block_shift)
        return [
            (offset - offset % unit_bytes, offset),
            (end, min(end + -end % unit_bytes, volume.size_bytes)),
        ]

    def damage_elsewhere(self, span: Span) -> list[Span]:
        """Return the parts of a span that are damaged on another replica in sync."""
        return self._their_damage_in([(span[0], sum(span))])

    def damage_of(self, peer: Peer) -> Differences:
        """Return the listed damage of another replica, or none if it is not in sync."""
        return self._results().damage_of(peer.node_id).ranges if peer.phase in _IN_SYNC else ()

    def _damage_in(self, bounds: list[tuple[int, int]]) -> list[Span]:
        """Return the damage within these bounds, here and on each replica in sync."""
        return _within(self._state.damaged, bounds) + self._their_damage_in(bounds)

    def _their_damage_in(self, bounds: list[tuple[int, int]]) -> list[Span]:
        theirs = map(self.damage_of, self._volume.named())
        return [part for each in theirs for part in _within(each, bounds)]


def _within(ranges: Differences, bounds: list[tuple[int, int]]) -> list[Span]:
    return [
        (max(start, each.start), min(end, each.end) - max(start, each.start))
        for start, end in bounds
        for each in (overlapping(ranges, start, end) if start < end else ())
    ]


def _shares_a_block(span: Span, offset: int, end: int) -> bool:
    return span[0] < end + -end % BLOCK_BYTES and offset - offset % BLOCK_BYTES < sum(span)
