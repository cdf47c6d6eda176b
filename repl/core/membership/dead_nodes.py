"""`--peer-dead` with three replicas: the third-node rule.

Before it died, the peer may have passed the volume on to the third node. So the operator must
confirm that this node is down too, or it must show that it has no better claim to the volume. It
must show that after the command began, because only then is the peer known to be down.

This module only answers queries. `Third` dials the third node, and records what it has shown.
"""

from __future__ import annotations

from repl.core.handshake.hello import Hello
from repl.core.membership import identity
from repl.core.model.peer_facts import Sighting
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason


def has_better_claim(record: VolumeRecord, theirs: Hello) -> bool:
    """Return whether the other node may serve, or may have writes that this one lacks."""
    if theirs.is_primary:
        return True
    if theirs.fresh or record.fresh:
        return not theirs.fresh
    newest = theirs.lineage[0]
    if all(entry.id != newest.id for entry in record.lineage):
        # Nothing is acknowledged under a generation before its members have stored it.
        return record.node_id not in newest.members
    is_member = newest.id == record.generation.id and theirs.node_id in newest.members
    return record.is_follower and is_member and not (theirs.inconsistent or theirs.cache_lost)


def needed(volume: VolumeState) -> list[str]:
    """Return the nodes that `--peer-dead` must name in any case."""
    names = {*volume.peers, *(known.name for known in identity.removed_members(volume))}
    if volume.record.is_follower:
        names.update(each.name for each in volume.others())
    return sorted(names)


def better_node(volume: VolumeState) -> Reason | None:
    """Return the advice to turn to a node that runs and has a better claim, if there is one."""
    for each in volume.others():
        sighting = _recent_sighting(each)
        if sighting is not None and sighting.has_better_claim:
            return each.reason("see-better-node")
    return None


def advice(volume: VolumeState) -> Reason:
    """Return the command that promotes this node, or the node to turn to instead."""
    if (better := better_node(volume)) is not None:
        return better
    names = set(needed(volume))
    third = volume.third
    if third is not None and not third.is_established and _recent_sighting(third) is None:
        names.add(third.name)
    return _command(volume, sorted(names))


def refusal(volume: VolumeState, peer_dead: str) -> Verdict | None:
    """Return why these names do not rule out all other replicas now, or None."""
    names = set(peer_dead.split(","))
    known = sorted({*needed(volume), *(each.name for each in volume.others())})
    if strangers := sorted(names.difference(known)):
        cause = volume.reason("no-such-peer", peer=strangers[0], known=known)
        return refused("NO_SUCH_PEER", cause)
    if missing := [name for name in needed(volume) if name not in names]:
        cause = volume.reason("not-ruled-out", nodes=missing, peer_dead=advice(volume))
        return refused("PROMOTE_NO_EVIDENCE", cause)
    for each in volume.others():
        if (verdict := _better_claim_refusal(each)) is not None:
            return verdict
    third = volume.third
    if third is None or third.name in names or _has_answered(third):
        return None
    command = _command(volume, sorted({*names, third.name}))
    return refused("PROMOTE_HANDSHAKE", third.reason("third-unheard", peer_dead=command))


def _better_claim_refusal(other: Peer) -> Verdict | None:
    sighting = _recent_sighting(other)
    if sighting is None or not sighting.has_better_claim:
        return None
    # The operator may have stopped it a moment ago. If not, it shows itself again.
    is_running = sighting.connected_s >= other.volume.contact.forced_since_s
    code = "PEER_IS_CONNECTED" if is_running else "PROMOTE_HANDSHAKE"
    return refused(code, other.reason("has-better-claim"))


def _has_answered(third: Peer) -> bool:
    """Return whether the third node has shown its state since the command began."""
    since_s = third.volume.contact.forced_since_s
    if third.phase in (Phase.ESTABLISHED, Phase.SOURCE):
        return third.live.received_s > since_s
    sighting = _recent_sighting(third)
    return sighting is not None and sighting.connected_s >= since_s


def _recent_sighting(other: Peer) -> Sighting | None:
    """Return what a node has shown, unless it would have had time to connect again since."""
    sighting, volume = other.absence.sighting, other.volume
    if sighting is None or volume.now - sighting.at_s > volume.timeouts.meeting_s:
        return None
    return sighting


def _command(volume: VolumeState, names: list[str]) -> Reason:
    if len(names) > 1:
        return volume.reason("peers-dead", nodes=names, names=",".join(names))
    is_released = volume.record.released
    return volume.reason("peer-dead-after-release" if is_released else "peer-dead", peer=names[0])
