"""The events about generations, connections and resyncs, and the suppression of repeats.

Each function is called where something happened and reports it once. For example, a peer that
refuses every connection attempt causes an event the first time and at most a log line after that.
Nothing here affects replication. `repl.messages.events` defines the codes and severities.
"""

from __future__ import annotations

from typing import Any

from repl.core.handshake.decision import Action, Decision
from repl.core.model.lineage import Generation
from repl.core.model.liveness import Outstanding
from repl.core.model.peer_facts import DECLINED
from repl.core.model.progress import Progress
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, quoted

# Changes to the stored volume record.


def stored(volume: VolumeState, old: VolumeRecord, new: VolumeRecord) -> None:
    """Emit events for the changes that a commit has just made durable."""
    if new.lineage and (old.lineage[:1] or (None,))[0] != new.generation:
        before = old.lineage[0] if old.lineage else None
        if before is None or before.id != new.generation.id:
            _set_changed(volume, before, new)
    if new.outdated and not old.outdated:
        volume.emit("MARKED_OUTDATED")
    if new.cache_lost and not old.cache_lost:
        volume.emit("CACHE_LOST")


def _set_changed(volume: VolumeState, before: Generation | None, new: VolumeRecord) -> None:
    def named(members: set[int]) -> list[str]:
        return sorted(volume.name_of(member) or "a former replica" for member in members)

    now = new.generation
    was = set(before.members) if before is not None else set()
    joined, left = named(set(now.members) - was), named(was - set(now.members))
    members = named(set(now.members))
    told = None
    if now.follower:
        follower = "".join(named({now.follower}))
        told = volume.reason("set-with-follower", members=members, follower=follower)
    elif before is not None and before.follower and len(members) > 1:
        told = volume.reason("set-without-follower", members=members)
    elif left or (joined and before is not None):
        told = volume.reason(
            "set-grew" if joined else "set-shrank", members=members, joined=joined, left=left
        )
    volume.emit(
        "SET_CHANGED",
        told,
        generation=now.counter,
        generation_id=f"{now.id:016x}",
        members=members,
        joined=joined,
        left=left,
        origin=now.origin.value,
        why=now.permit or volume.reason(f"origin-{now.origin.value}").why,
    )


# Peer connections.


def decided(peer: Peer, decision: Decision) -> None:
    """Report a handshake's decision. A repeated refusal or split-brain is only logged."""
    volume, reported = peer.volume, peer.reported
    told = peer.reason("handshake", rule=decision.rule, decision=decision.cause)
    fields = {"peer": peer.name, "rule": decision.rule, "action": decision.action.value}
    fruitless = decision.action in (Action.REFUSE, Action.SPLIT_BRAIN)
    repeated, reported.refusal = (
        reported.refusal == decision.rule,
        decision.rule if fruitless else "",
    )
    if fruitless and repeated:
        volume.note("info", told.why)
    elif decision.action is Action.SPLIT_BRAIN:
        reported.split = True
        volume.emit("SPLIT_BRAIN_FOUND", volume.reason("both-kept", handshake=told), **fields)
    elif decision.action is Action.REFUSE:
        volume.emit("PEER_REFUSED", told, **fields)
    else:
        volume.emit("PEER_CONNECTED", told, **fields)


def refused(peer: Peer) -> None:
    """Report that the peer refused the connection with GOODBYE, unless the reason is unchanged."""
    if peer.reported.refusal != peer.absence.refusal:
        peer.reported.refusal = peer.absence.refusal
        if peer.absence.refusal_code == "stopped":  # the same as a daemon that is down
            peer.volume.emit("PEER_UNREACHABLE", quoted(peer.absence.refusal), peer=peer.name)
            return
        told = peer.reason("peer-refuses", refusal=peer.absence.refusal)
        if peer.absence.refusal_code == DECLINED:  # the usual answer until a node is primary
            peer.volume.note("info", told.why)
            return
        peer.volume.emit("PEER_REFUSED", told, peer=peer.name, rule="goodbye")


def connection_ended(
    peer: Peer, was: Phase, reason: str, progress: Progress, *, broken: bool
) -> None:
    """Report the end of a connection, and of any resync that was running on it.

    `broken` means that the peer's data was corrupt or violated the protocol.
    """
    volume, name, reported = peer.volume, peer.name, peer.reported
    was_in_sync = was is Phase.ESTABLISHED
    told = peer.reason("ended" if was_in_sync else "ended-early", phase=was.value, reason=reason)
    if broken:
        volume.emit("PEER_BROKE_PROTOCOL", told, peer=name, phase=was.value, reason=reason)
    elif was in (Phase.HANDSHAKE, Phase.REFUSED):
        volume.note("info", told.why)
    else:
        volume.emit("PEER_DISCONNECTED", told, peer=name, phase=was.value, reason=reason)
    if reported.resync_began_s is not None:
        reported.resync_began_s = None
        left = (volume.maps.remaining if was is Phase.TARGET else volume.maps.dirty[name]).set_bytes
        done_bytes = progress.done_bytes
        volume.emit("RESYNC_INTERRUPTED", peer=name, done_bytes=done_bytes, remaining_bytes=left)
    reported.stalled = False


def in_sync(peer: Peer) -> None:
    """Report that the replicas are identical and that both nodes have stored this."""
    volume, name, reported = peer.volume, peer.name, peer.reported
    if reported.resync_began_s is not None:
        took_s = round(volume.now - reported.resync_began_s, 1)
        reported.resync_began_s = None
        done_bytes = peer.progress.done_bytes
        volume.emit("RESYNC_FINISHED", peer=name, done_bytes=done_bytes, took_s=took_s)
    reported.stalled = False
    if reported.split:
        reported.split = False
        volume.emit("SPLIT_BRAIN_RESOLVED", peer=name)
    volume.emit("PEER_IN_SYNC", peer=name)


def slowness_changed(peer: Peer, outstanding: Outstanding) -> None:
    """Report that the peer has become slow, or has recovered."""
    volume, name = peer.volume, peer.name
    if not peer.live.reported_slow:
        volume.emit("PEER_PROMPT", peer=name)
        return
    for_s, limit_s = round(outstanding.for_s, 1), outstanding.limit_s
    volume.emit("PEER_SLOW", peer=name, what=outstanding.what.why, for_s=for_s, limit_s=limit_s)


# Resyncs.


def resync_started(peer: Peer, total_bytes: int, *, source: bool) -> None:
    """Report the start of a resync or comparison that covers `total_bytes`."""
    volume, name = peer.volume, peer.name
    peer.reported.resync_began_s = volume.now
    decision = peer.decision
    here, there = (volume.node, name) if source else (name, volume.node)
    rule: dict[str, Any] = {} if decision is None else {"rule": decision.rule}
    volume.emit("RESYNC_STARTED", peer=name, bytes=total_bytes, source=here, target=there, **rule)


def check_resync_stall(peer: Peer, stall: Reason | None) -> None:
    """Report when a resync stalls and when it moves again. Called on every tick."""
    if stall is not None and not peer.reported.stalled:
        peer.volume.emit("RESYNC_STALLED", peer=peer.name, why=stall.why)
    elif stall is None and peer.reported.stalled:
        peer.volume.emit("RESYNC_MOVING", peer=peer.name)
    peer.reported.stalled = stall is not None
