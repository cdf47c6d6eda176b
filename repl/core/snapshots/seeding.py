"""The seed rule: when a node's copy of a snapshot may become a replica of a clone.

Two replicas with the same `seed_id` count as equal without a comparison. That rests on the rule
that two nodes with the same snapshot id hold the same bytes. So a node gives no seed while it knows
anything against its copy. The builder asks before its first read, and again after its last.

Damage that no node has found yet can still pass. The verify after the creation finds it.
"""

from __future__ import annotations

from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.keeper import Keeper
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason


def refusal(
    volume: VolumeState, keeper: Keeper, exchange: Exchange, snapshot_id: int
) -> Reason | None:
    """Return why this node's copy may differ from another node's, or None."""
    if keeper.index.find(snapshot_id) is None:
        # Writes no longer save blocks for it, so the backing may have changed under the builder.
        return volume.reason("seed-not-held")
    if snapshot_id in keeper.suspect_ids:
        return volume.reason("seed-suspect")
    if snapshot_id in exchange.damaged:
        return volume.reason("seed-damaged")
    if exchange.is_doubted(snapshot_id):
        return volume.reason("seed-unverified")
    if volume.listed or volume.coverage.condemned.ranges:
        # The snapshot may share the listed blocks with the backing.
        return volume.reason("seed-differs")
    return None
