"""The wording of the core's events, and the suppression of repeats.

Each function is called where something happened and reports it once. For example, a peer that
refuses every connection attempt causes an event the first time and at most a log line after that.
Nothing here affects replication. `repl.vocabulary.events` defines the codes and severities.
"""

from __future__ import annotations

from typing import Any

from repl.core.handshake.decision import Action, Decision
from repl.core.model.lineage import Generation, Origin
from repl.core.model.liveness import Outstanding
from repl.core.model.progress import Progress
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.state.volume_state import Peer, VolumeState
from repl.vocabulary.units import format_size

_ORIGINS: dict[Origin, str] = {
    Origin.FIRST_CONTACT: "first handshake of two new replicas",
    Origin.ADOPTED: "an operator adopted this replica as the data source",
    Origin.PROMOTED: "promotion",
    Origin.ALONE: "continued degraded without a member",
    Origin.JOINED: "a replica came into sync",
    Origin.PEER_DEAD: "promotion after manual fencing",
    Origin.DATA_LOST: "promotion that accepts the loss of data",
}


# Changes to the stored volume record.


def stored(volume: VolumeState, old: VolumeRecord, new: VolumeRecord) -> None:
    """Emit events for the changes that a commit has just made durable."""
    if new.lineage and (old.lineage[:1] or (None,))[0] != new.generation:
        before = old.lineage[0] if old.lineage else None
        if before is None or before.id != new.generation.id:
            _set_changed(volume, before, new)
    if new.outdated and not old.outdated:
        volume.emit("MARKED_OUTDATED", f"the replica on {volume.node} is outdated from now on")
    if new.cache_lost and not old.cache_lost:
        volume.emit(
            "CACHE_LOST",
            f"{volume.node} lost power, or its boot id is unknown: unsynced writes may be "
            "gone from its replica",
        )


def _set_changed(volume: VolumeState, before: Generation | None, new: VolumeRecord) -> None:
    names = {known.node_id: known.name for known in new.peers} | {new.node_id: volume.node}

    def named(members: set[int]) -> list[str]:
        return sorted(names.get(member, "a former replica") for member in members)

    now = new.generation
    was = set(before.members) if before is not None else set()
    joined, left = named(set(now.members) - was), named(was - set(now.members))
    why = now.permit or _ORIGINS[now.origin]
    text = f"generation {now.counter}: every write is on {', '.join(named(set(now.members)))}"
    if before is not None:
        text += "".join(f"; {name} joined" for name in joined)
        text += "".join(f"; {name} left" for name in left)
    volume.emit(
        "SET_CHANGED",
        f"{text} ({why})",
        generation=now.counter,
        generation_id=f"{now.id:016x}",
        members=named(set(now.members)),
        joined=joined,
        left=left,
        origin=now.origin.value,
        why=why,
    )


# Peer connections.


def decided(peer: Peer, decision: Decision) -> None:
    """Report a handshake's decision. A repeated refusal or split-brain is only logged."""
    volume, reported = peer.volume, peer.reported
    text = f"handshake with {peer.name} ({decision.rule}): {decision.sentence}"
    fields = {"peer": peer.name, "rule": decision.rule, "action": decision.action.value}
    fruitless = decision.action in (Action.REFUSE, Action.SPLIT_BRAIN)
    repeated, reported.refusal = (
        reported.refusal == decision.rule,
        decision.rule if fruitless else "",
    )
    if fruitless and repeated:
        volume.note("info", text)
    elif decision.action is Action.SPLIT_BRAIN:
        reported.split = True
        volume.emit("SPLIT_BRAIN_FOUND", f"{text} Both are kept.", **fields)
    elif decision.action is Action.REFUSE:
        volume.emit("PEER_REFUSED", text, **fields)
    else:
        volume.emit("PEER_CONNECTED", text, **fields)


def refused(peer: Peer) -> None:
    """Report that the peer refused the connection with GOODBYE, unless the reason is unchanged."""
    if peer.reported.refusal != peer.refusal:
        peer.reported.refusal = peer.refusal
        if peer.refusal_code == "stopped":  # the same as a daemon that is down
            peer.volume.emit("PEER_UNREACHABLE", peer.refusal, peer=peer.name)
            return
        text = f"{peer.name} refuses the connection: {peer.refusal}"
        peer.volume.emit("PEER_REFUSED", text, peer=peer.name, rule="goodbye")


def connection_ended(
    peer: Peer, was: Phase, reason: str, progress: Progress, *, broken: bool
) -> None:
    """Report the end of a connection, and of any resync that was running on it.

    `broken` means that the peer's data was corrupt or violated the protocol.
    """
    volume, name, reported = peer.volume, peer.name, peer.reported
    phase = "" if was is Phase.ESTABLISHED else f" ({was.value})"
    text = f"connection to {name} ended{phase}: {reason}"
    if broken:
        volume.emit("PEER_BROKE_PROTOCOL", text, peer=name, phase=was.value, reason=reason)
    elif was in (Phase.HANDSHAKE, Phase.REFUSED):
        volume.note("info", text)
    else:
        volume.emit("PEER_DISCONNECTED", text, peer=name, phase=was.value, reason=reason)
    if reported.resync_began_s is not None:
        reported.resync_began_s = None
        left = volume.maps.remaining if was is Phase.TARGET else volume.maps.dirty[name]
        volume.emit(
            "RESYNC_INTERRUPTED",
            f"the resync between {volume.node} and {name} was interrupted with "
            f"{format_size(left.set_bytes)} left; it resumes when they are connected again",
            peer=name,
            done_bytes=progress.done_bytes,
            remaining_bytes=left.set_bytes,
        )
    reported.stalled = False


def in_sync(peer: Peer) -> None:
    """Report that the replicas are identical and that both nodes have stored this."""
    volume, name, reported = peer.volume, peer.name, peer.reported
    if reported.resync_began_s is not None:
        took_s = round(volume.now - reported.resync_began_s, 1)
        reported.resync_began_s = None
        done_bytes = peer.progress.done_bytes
        volume.emit(
            "RESYNC_FINISHED",
            f"the resync between {volume.node} and {name} is complete: "
            f"{format_size(done_bytes)} in {took_s:g} s",
            peer=name,
            done_bytes=done_bytes,
            took_s=took_s,
        )
    reported.stalled = False
    if reported.split:
        reported.split = False
        text = f"{volume.node} and {name} have one history again"
        volume.emit("SPLIT_BRAIN_RESOLVED", text, peer=name)
    volume.emit("PEER_IN_SYNC", f"{name} has every write", peer=name)


def slowness_changed(peer: Peer, outstanding: Outstanding) -> None:
    """Report that the peer has become slow, or has recovered."""
    volume, name = peer.volume, peer.name
    if not peer.live.reported_slow:
        volume.emit("PEER_PROMPT", f"{name} answers as it should again", peer=name)
        return
    for_s, limit_s = round(outstanding.for_s, 1), outstanding.limit_s
    text = f"{name} is slow: {outstanding.what} for {for_s:g} s; it is dropped after {limit_s:g} s"
    volume.emit("PEER_SLOW", text, peer=name, what=outstanding.what, for_s=for_s, limit_s=limit_s)


# Resyncs.


def resync_started(peer: Peer, total_bytes: int, *, source: bool) -> None:
    """Report the start of a resync or comparison that covers `total_bytes`."""
    volume, name = peer.volume, peer.name
    peer.reported.resync_began_s = volume.now
    decision = peer.decision
    here, there = (volume.node, name) if source else (name, volume.node)
    fields: dict[str, Any] = {"peer": name, "bytes": total_bytes, "source": here, "target": there}
    if decision is not None:
        fields["rule"] = decision.rule
    text = f"resync from {here} to {there}: up to {format_size(total_bytes)} to copy"
    volume.emit("RESYNC_STARTED", text, **fields)


def check_resync_stall(peer: Peer, why: str) -> None:
    """Report when a resync stalls and when it moves again. Called on every tick.

    `why` is the reason for the stall, or empty. An operator's pause is not reported as a stall,
    because the command has its own event.
    """
    reported = peer.reported
    stalled = bool(why) and not why.startswith("paused")
    if stalled == reported.stalled:
        return
    reported.stalled = stalled
    volume, name = peer.volume, peer.name
    if stalled:
        text = f"the resync between {volume.node} and {name} is stalled: {why}"
        volume.emit("RESYNC_STALLED", text, peer=name, why=why)
    else:
        text = f"the resync between {volume.node} and {name} moves again"
        volume.emit("RESYNC_MOVING", text, peer=name)
