"""Writes that would remove the digest of a listed damaged block without replacing the block.

**The partial-write rule.** Such a block is healed first. If this node cannot get its content, a
write to a part of it is rejected, as a disk rejects one to a part of a bad sector. Otherwise the
damaged rest of the block would pass for data, and a resync would copy it over the good one.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.model.differences import BLOCK_BYTES, Differences, Span, overlapping
from repl.core.model.findings import Findings
from repl.core.model.verify_jobs import Fetched
from repl.core.state.volume_state import VolumeState
from repl.core.verify.state import VerifyState
from repl.core.verify.urgent import Urgent


def heal_before(
    volume: VolumeState,
    state: VerifyState,
    findings: Findings,
    urgent: Urgent,
    span: Span,
    then: Callable[[bool], None],
) -> bool:
    """Return whether a write must wait. `then` learns if it may go on, perhaps at once."""
    offset, end = span[0], sum(span)
    # A write uncovers whole blocks of the bitmap, which may be larger than a digest's.
    unit_bytes = max(BLOCK_BYTES, 1 << volume.coverage.uncovered.block_shift)
    rests = [
        (offset - offset % unit_bytes, offset),
        (end, min(end + -end % unit_bytes, volume.size_bytes)),
    ]
    in_sync = [peer for peer in volume.named() if peer.is_established]
    theirs = [findings.damage_of(peer.node_id).ranges for peer in in_sync]
    spans = [part for each in (state.damaged, *theirs) for part in _within(each, rests)]
    if not (spans and volume.coverage.is_on):
        return False

    def on_healed(healed: Fetched) -> None:
        lost = _within(state.damaged, rests) if healed.is_interrupted else healed.unreadable
        then(not any(_shares_a_block(each, offset, end) for each in lost))

    urgent.heal_for_write(spans, on_healed)
    return True


def _within(ranges: Differences, bounds: list[tuple[int, int]]) -> list[Span]:
    return [
        (max(start, each.start), min(end, each.end) - max(start, each.start))
        for start, end in bounds
        for each in (overlapping(ranges, start, end) if start < end else ())
    ]


def _shares_a_block(span: Span, offset: int, end: int) -> bool:
    return span[0] < end + -end % BLOCK_BYTES and offset - offset % BLOCK_BYTES < sum(span)
