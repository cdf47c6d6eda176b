"""The reason for a stalled resync, as a clause for the status output.

An example: "waiting for beta to apply what was sent for 14 s". The causes are checked in order, so
that a root cause is reported before its effects. This module only reads state and decides nothing.
"""

from __future__ import annotations

from repl.core.membership import identity, promotion
from repl.core.model.states import Phase
from repl.core.model.verdict import operator
from repl.core.state.volume_state import Peer
from repl.vocabulary.units import format_rate


def why_stalled(peer: Peer) -> str:
    """Return why the peer's resync is stalled, or "" if it progresses or there is none."""
    if peer.phase not in (Phase.SOURCE, Phase.TARGET):
        return ""
    held = pause_reason(peer)
    if held:
        return held
    now = peer.volume.now
    if not peer.progress.is_stalled(now):
        return ""
    for_s = f"for {peer.progress.still_s(now):.0f} s"
    if peer.phase is Phase.TARGET:
        return f"{peer.name}, the source, has sent no resync data {for_s}"
    return f"{_missing(peer)} {for_s}"


def pause_reason(peer: Peer) -> str:
    """Return a clause that says who paused the peer's resync, or "" if it is not paused."""
    node = paused_on(peer)
    if not node:
        return ""
    own = node == peer.volume.node
    throttle_settings = peer.volume.throttle.own if own else peer.their_throttle
    return f"paused by {operator(throttle_settings.by)} on {node}"


def paused_on(peer: Peer) -> str:
    """Return the node on which the peer's resync was paused, or "" if it is not paused."""
    volume = peer.volume
    if peer.phase not in (Phase.SOURCE, Phase.TARGET):
        return ""
    if peer.source is not None and not peer.source.target_is_inconsistent:
        return ""
    if peer.phase is Phase.TARGET and not volume.record.inconsistent:
        return ""
    if volume.throttle.own.paused:
        return volume.node
    return peer.name if peer.their_throttle.paused else ""


def _missing(peer: Peer) -> str:
    volume, source = peer.volume, peer.source
    assert source is not None
    if peer.live.unsynced_since_s is not None:
        return f"waiting for {peer.name}'s disk: a sync there has not ended"
    if peer.live.unapplied_since_s is not None:
        return f"waiting for {peer.name} to apply what was sent"
    if source.reading:
        return "waiting for this node's disk: a read has not ended"
    if source.waits_for_writes:
        return "waiting for writes to the same blocks to end"
    if source.waits_for_own_sync:
        return "waiting for this node's disk: a sync has not ended"
    if not volume.is_primary and (removed := identity.removed_members(volume)):
        return f"{removed[0].name}, which is no peer any more, may be primary: promote this node"
    if not volume.is_primary and not peer.is_member and promotion.join_refusal(volume) is not None:
        return (
            f"the replica on {volume.node} is known to lack writes, which an operator has to accept"
        )
    if volume.full:
        return "waiting for room on this node's disk: a write has not ended"
    if not peer.rejoin_backoff.over(volume.now):
        return f"{peer.name} was lost right after it joined, and waits before it joins again"
    if volume.is_changing_generation and volume.generation_change is not None:
        return f"waiting for another change to end: {volume.generation_change.value}"
    limit = volume.throttle.limit(peer.their_throttle)
    if limit:
        return f"held back by the rate limit of {format_rate(limit)}; nothing moved"
    return "nothing moved, and this node does not know why,"
