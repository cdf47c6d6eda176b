"""A volume's status as public JSON. This module only reads state."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from repl.core.membership import identity
from repl.core.membership.connect import Session
from repl.core.membership.promotion import (
    PromoteRequest,
    is_serving,
    judge,
)
from repl.core.membership.splitbrain import not_split
from repl.core.model.bitmap import Bitmap
from repl.core.model.lineage import FORCED_ORIGINS
from repl.core.model.liveness import LinkAdvice
from repl.core.model.record import VolumeRecord
from repl.core.model.states import ConnectionState, Phase, ReplicationState
from repl.core.model.throttle import Bottleneck
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.parts import Parts
from repl.core.situation import (
    is_in_split_brain,
    is_refused,
    reported_claim_wait,
    situation,
    slowness,
)
from repl.core.stalls import pause_reason, paused_on, why_stalled
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import several

_CONNECTION: dict[Phase, ConnectionState] = {
    Phase.HANDSHAKE: ConnectionState.CONNECTING,
    Phase.REFUSED: ConnectionState.REFUSED,
    Phase.SPLIT_BRAIN: ConnectionState.SPLIT_BRAIN,
}


def volume_status(parts: Parts, cut_by: str = "", link: LinkAdvice | None = None) -> dict[str, Any]:
    """Return the volume's status object. It is a public interface: never rename a field.

    `cut_by` describes the operator who disconnected this node, or is empty.
    """
    volume, stored = parts.state, parts.state.commits.stored
    promotable = _promotable(volume)
    snapshots = parts.snapshots.state
    serving = volume.is_primary and not (
        volume.failed or snapshots.is_rolling_back or snapshots.is_standby
    )
    why, advice = several(*situation(parts, cut_by, link or LinkAdvice())).words
    status = {
        "name": volume.name,
        "role": volume.role_text,
        "disk_state": volume.disk_state_text,
        "generation": _generation(volume),
        "volume_id": f"{stored.volume_id:016x}" if stored.volume_id else "",
        "lineage": [f"{entry.id:016x}" for entry in stored.lineage],
        "line": _line(stored),
        "overwrite_id": _overwrite_id(stored),
        "is_solitary": is_solitary(stored),
        "is_forced": is_forced(stored),
        "serving": serving,
        "frozen": serving and (_is_frozen(parts) or volume.lease.is_lacking or bool(volume.full)),
        "disk_full": volume.full,
        "resume_pending": volume.resume_pending,
        "pending_requests": parts.writes.pending,
        "hot_extents": volume.intents.hot_extents,
        "intent_bytes": volume.maps.intents.set_bytes,
        "promotable": {
            "ok": promotable.ok,
            "reason": promotable.reason,
            **promotable.advice.to_json(),
            "code": promotable.code,
        },
        "why": why,
        **advice.to_json(),
        "resync_order": _resync_order(volume),
        "cut_by": cut_by,
        "alone": _alone(parts),
        "released": volume.record.released,
        "frozen_s_total": round(_frozen_s_total(parts), 1),
        "failover": None if parts.readiness is None else parts.readiness.status(),
        "takeover": _takeover(volume),
        "removed_members": [
            {"name": known.name, "contact_lost_time_s": known.contact_lost_s or None}
            for known in identity.unconfigured_members(volume)
        ],
        "peers": [_peer_status(parts.sessions[name]) for name in volume.peers],
    }
    if stored.seed_id and not stored.fresh:
        status["seed_id"] = f"{stored.seed_id:016x}"
    for feature in parts.features:
        status |= feature.status_fields()
    status["move"] = move_status(parts)
    status["replicas"] = _replicas(parts)
    return status


def _replicas(parts: Parts) -> dict[str, Any] | None:
    """Return the `replicas` object, or None for a pair."""
    volume, third = parts.state, parts.state.third
    if not volume.placement.others:
        return None
    record = volume.record
    members: list[int] = []
    follower = 0
    if record.lineage:
        generation = record.generation
        members = sorted(generation.members, key=lambda each: each != generation.primary)
        follower = generation.follower
    primary = next((each for each in volume.peers.values() if each.status.role == "primary"), None)
    is_told = primary is not None and not volume.is_primary
    return {
        "wanted": len(volume.placement.others) + 1,
        "members": [volume.name_of(each) for each in members],
        "follower": volume.name_of(follower) if follower else "",
        "in_sync": list(primary.status.in_sync) if primary and is_told else volume.nodes_in_sync(),
        "is_follower": record.is_follower,
        "third": None if third is None else _peer_status(parts.sessions[third.name]),
    }


def _is_frozen(parts: Parts) -> bool:
    """Return whether new requests wait, other than for a moment beside a resync."""
    return parts.writes.freezes.is_frozen and not parts.is_held_by_backlog


def _generation(volume: VolumeState) -> dict[str, Any]:
    """Return the current generation, with its origin, its permit and its creation time."""
    if not volume.record.lineage:
        return {"counter": 0, "id": "", "origin": "", "permit": "", "made_at_s": None}
    newest = volume.record.generation
    return {
        "counter": newest.counter,
        "id": f"{newest.id:016x}",
        "origin": newest.origin.value,
        "permit": newest.permit,
        "made_at_s": newest.made_at_s,
    }


def _line(record: VolumeRecord) -> dict[str, str]:
    line = record.line
    ids = {"id": line.id, "parent": line.parent, "root": line.root}
    return {key: f"{number:016x}" if number else "" for key, number in ids.items()}


def _overwrite_id(record: VolumeRecord) -> str:
    number = record.generation.overwrite_id if record.lineage else 0
    return f"{number:016x}" if number else ""


def _takeover(volume: VolumeState) -> dict[str, Any] | None:
    """Return the last change of the primary, unless the replicas have been in sync since."""
    record = volume.record
    names = {known.node_id: known.name for known in record.peers if known.node_id}
    names[record.node_id] = volume.node
    for entry, before in pairwise(record.lineage):
        if len(entry.members) > 1:
            break
        if entry.primary != before.primary and names.keys() >= {entry.primary, before.primary}:
            primary, former = names[entry.primary], names[before.primary]
            return {"primary": primary, "former": former, "at_s": entry.made_at_s}
    return None


def split_brain_status(parts: Parts, cut_by: str = "") -> dict[str, Any]:
    """Return the object for `splitbrain show`, which describes both replicas on either node.

    If no replica can be chosen now, `split_brain` is false and `why` gives the reason. `unresolved`
    is then true if a split-brain is known but the peer is not connected. `cut_by` describes the
    operator who disconnected this node, or is empty.
    """
    volume = parts.state
    peers = list(volume.peers.values())
    for peer in peers:
        if (split := parts.sessions[peer.name].split) is not None:
            why, advice = several(*split.situation()).words
            return {
                "volume": volume.name,
                "node": volume.node,
                "peer": peer.name,
                "size_bytes": volume.size_bytes,
                "split_brain": True,
                "step": split.step.value,
                "why": why,
                **advice.to_json(),
                **split.divergence.describe(split.kept, split.agreed),
            }
    refusal = not_split(volume, peers, cut_by)
    return {
        "volume": volume.name,
        "node": volume.node,
        "peer": peers[0].name if peers else None,
        "size_bytes": volume.size_bytes,
        "split_brain": False,
        "unresolved": any(map(is_in_split_brain, peers)),
        "why": refusal.reason,
        **refusal.advice.to_json(),
    }


def _promotable(volume: VolumeState) -> Verdict:
    """Return whether a plain promotion would be granted now, as far as this node can tell."""
    if volume.is_primary:
        return granted(volume.reason("already-primary"))
    verdict = judge(volume, PromoteRequest()).verdict
    primary = next((s.name for s in volume.peers.values() if s.status.role == "primary"), "")
    if verdict.ok and primary:
        # The peer would refuse. Its reported role may be stale, so only the status relies on it: a
        # real `promote` asks the peer.
        return refused("PROMOTE_PEER_REFUSED", volume.reason("peer-is-primary", peer=primary))
    return verdict


def connection_state(peer: Peer) -> ConnectionState:
    """Return the public connection state of a peer."""
    if is_refused(peer):
        return ConnectionState.REFUSED
    if peer.phase is Phase.DOWN:
        return ConnectionState.DISCONNECTED
    return _CONNECTION.get(peer.phase, ConnectionState.CONNECTED)


def replication_state(peer: Peer) -> ReplicationState:
    """Return the public replication state of a peer."""
    if peer.phase is Phase.ESTABLISHED:
        return ReplicationState.ESTABLISHED
    if paused_on(peer):
        return ReplicationState.PAUSED
    if peer.phase in (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING):
        settling = peer.source is not None and peer.is_member
        return ReplicationState.SETTLING if settling else ReplicationState.SYNC_SOURCE
    if peer.phase in (Phase.TARGET_STARTING, Phase.TARGET):
        if peer.volume.record.inconsistent:
            return ReplicationState.SYNC_TARGET
        return ReplicationState.SETTLING
    return ReplicationState.OFF


def out_of_sync(volume: VolumeState, peer_name: str) -> Bitmap:
    """Return the blocks known to be out of sync with `peer`. Do not modify the bitmap."""
    peer = next(each for each in volume.others() if each.name == peer_name)
    return volume.maps.remaining if peer.phase is Phase.TARGET else volume.maps.dirty[peer_name]


def _peer_status(session: Session) -> dict[str, Any]:
    peer, last_away = session.peer, session.contact_times.last_away
    volume = peer.volume
    behind = out_of_sync(volume, peer.name)
    decision = peer.decision
    lost_s, lost_before_s = identity.lost_at(peer)
    slow = slowness(peer)
    is_apart = peer.phase in (Phase.DOWN, Phase.HANDSHAKE)
    are_both_primary = peer.phase is Phase.REFUSED and volume.is_primary and is_serving(peer)
    return {
        "name": peer.name,
        "connection_state": connection_state(peer).value,
        "disk_state": peer.status.disk_state,
        "replication_state": replication_state(peer).value,
        "role": peer.status.role,
        "phase": peer.phase.value,
        "refusal": peer.absence.refusal,
        "refusal_code": peer.absence.refusal_code,
        "in_sync": peer.is_established,
        "split_brain": is_in_split_brain(peer),
        "member": peer.is_member,
        "stopped": peer.absence.has_stopped,
        "silent_s": round(volume.now - peer.heard_s, 1) if is_apart else None,
        "slow_s": None if slow is None else round(slow.for_s, 1),
        "slow_why": "" if slow is None else slow.what.why,
        "dropped_after_s": None if slow is None else slow.limit_s,
        "round_trip_s": peer.live.round_trip_s,
        "contact_lost_time_s": lost_s,
        "contact_lost_before_s": lost_before_s,
        "last_away": last_away and {"from_s": last_away[0], "to_s": last_away[1]},
        "out_of_sync_bytes": behind.set_bytes,
        "resync": _resync(session, behind.set_bytes),
        "resync_sent_bytes_total": session.resync_sent_bytes,
        "broken_connections_total": session.broken_connections,
        "last_handshake": None
        if decision is None
        else {
            "rule": decision.rule,
            "action": decision.action.value,
            **({"both_primary": True} if are_both_primary else {}),
            "sentence": decision.cause.why,
            **decision.cause.advice.to_json(),
        },
    }


def _resync(session: Session, behind_bytes: int) -> dict[str, Any] | None:
    """Return the progress of this connection's resync, as source or target, or None."""
    peer = session.peer
    if peer.phase not in (Phase.SOURCE, Phase.TARGET):
        return None
    volume, stall = peer.volume, pause_reason(peer) or why_stalled(peer)
    progress = peer.progress.forecast(behind_bytes, volume.now) | {
        "stalled": stall.why if stall else "",
        "rate_limit_bytes_per_s": volume.throttle.limit(peer.status.throttle),
    }
    return progress | _pace(session)


def move_status(parts: Parts, link_why: str = "") -> dict[str, Any] | None:
    """Return the `move` object. `link_why` says why the newcomer is not connected."""
    move, extra = parts.moves.status(link_why), parts.state.extra
    if move is not None and move["progress"] is not None and extra is not None:
        move["progress"] |= _pace(parts.sessions[extra.name])
    return move


def _pace(session: Session) -> dict[str, Any]:
    """Return a resync's priority and its bottleneck. A target knows them from its source."""
    peer, source = session.peer, session.source
    if source is None:
        priority = peer.status.resync_priority
        limited_by = peer.status.resync_limited_by
    else:
        priority = source.pace.priority.value if source.target_is_inconsistent else ""
        limited_by = source.pace.watch.limited_by
    fields: dict[str, Any] = {"priority": priority, "limited_by": limited_by}
    if paused_on(peer):
        fields["limited_by"] = ""
    elif limited_by == Bottleneck.OTHER_RESYNC.value:
        fields["eta_s"] = None  # the present rate says nothing about it
    return fields


def _alone(parts: Parts) -> dict[str, Any] | None:
    """Return the pending request for a permit to continue degraded, or None."""
    volume = parts.state
    question = parts.permits.question
    if (wait := reported_claim_wait(parts)) is not None:
        return {
            "peer": wait.peer,
            "generation": volume.record.generation.counter,
            "since_s": wait.since_wall_s,
            "for_s": round(volume.now - wait.since_s, 1),
        }
    if question is None:
        return None
    return {
        "peer": question.peer,
        "generation": question.counter,
        "since_s": parts.permits.since_wall_s,
        "for_s": round(volume.now - parts.permits.since_s, 1),
    }


def _frozen_s_total(parts: Parts) -> float:
    total_s, failover = parts.permits.frozen_s_total, parts.failover
    if failover is None:
        return total_s
    waited_s = parts.state.now - failover.wait.since_s if failover.wait is not None else 0.0
    return total_s + failover.frozen_s_total + waited_s


def _resync_order(volume: VolumeState) -> dict[str, Any]:
    throttle_settings = volume.throttle.own
    return {
        "paused": throttle_settings.paused,
        "rate_limit_bytes_per_s": throttle_settings.rate_bytes_per_s,
        "by": throttle_settings.by,
        "since_s": throttle_settings.since_s or None,
    }


def is_forced(record: VolumeRecord) -> bool:
    """Return False if each generation since the last with every replica rests on proof."""
    replica_count = 3 if record.peer_name else 2
    for age, each in enumerate(record.lineage):
        if each.counter != record.generation.counter - age:
            return True  # a generation that was dropped from the lineage may have been forced
        if len(each.named) >= replica_count:
            return False
        if each.origin in FORCED_ORIGINS:
            return True
    return True


def is_solitary(record: VolumeRecord) -> bool:
    """Return whether the whole history is known, and has no member but this node."""
    is_whole = bool(record.lineage) and record.lineage[-1].counter == 1
    return is_whole and all(each.members == (record.node_id,) for each in record.lineage)
