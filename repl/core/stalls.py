"""The reason for a stalled resync.

The causes are checked in order, so that a root cause is reported before its effects. This module
only reads state and decides nothing.
"""

from __future__ import annotations

from repl.core.membership import identity, promotion
from repl.core.model.states import Phase
from repl.core.state.volume_state import Peer
from repl.messages.wording.reasons import Reason, reason


def why_stalled(peer: Peer) -> Reason | None:
    """Return why the peer's resync is stalled; None if it moves, is paused, or there is none."""
    now = peer.volume.now
    if peer.phase not in (Phase.SOURCE, Phase.TARGET) or paused_on(peer):
        return None
    if not peer.progress.is_stalled(now):
        return None
    cause = peer.reason("source-silent") if peer.phase is Phase.TARGET else _missing(peer)
    return reason("stalled", cause=cause, for_s=peer.progress.still_s(now))


def pause_reason(peer: Peer) -> Reason | None:
    """Return who paused the peer's resync, or None if it is not paused."""
    if not (node := paused_on(peer)):
        return None
    throttle_settings = (
        peer.volume.throttle.own if node == peer.volume.node else peer.status.throttle
    )
    return reason("paused-by", by=throttle_settings.by, where=node)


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
    return peer.name if peer.status.throttle.paused else ""


def _missing(peer: Peer) -> Reason:
    volume, source = peer.volume, peer.source
    assert source is not None
    if peer.live.unsynced_since_s is not None:
        return peer.reason("awaits-peer-sync")
    if peer.live.unapplied_since_s is not None:
        return peer.reason("awaits-peer-apply")
    if source.reading:
        return reason("awaits-read")
    if source.waits_for_heal:
        return peer.reason("awaits-heal")
    if source.waits_for_writes:
        return reason("awaits-writes")
    if source.waits_for_own_sync:
        return reason("awaits-sync")
    if not volume.is_primary and (removed := identity.removed_members(volume)):
        return reason("awaits-promotion", peer=removed[0].name)
    if not volume.is_primary and not peer.is_member and promotion.join_refusal(volume) is not None:
        return volume.reason("awaits-acceptance")
    if volume.full:
        return reason("awaits-room")
    if not peer.rejoin_backoff.over(volume.now):
        return peer.reason("awaits-rejoin")
    if volume.is_changing_generation and volume.generation_change is not None:
        return reason("awaits-change", change=volume.generation_change.value)
    if source.is_complete and peer.is_extra and peer is not volume.third:
        return volume.reason("awaits-swap")
    limit = volume.throttle.limit(peer.status.throttle)
    if limit:
        return reason("rate-limited", limit=limit)
    return reason("stall-unknown")
