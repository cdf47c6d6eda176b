"""`--peer-dead` with three replicas: the third-node rule.

Before it died, the peer may have passed the volume on to the third node. So the operator must
confirm that this node is down too, or it must show that it has no better claim to the volume. It
must show that after the command began, because only then is the peer known to be down.

This module only answers queries. `Third` dials the third node, and records what it has shown.
"""

from __future__ import annotations

from repl.core.membership import former_member, identity
from repl.core.membership.survivors import has_kept_writes, is_level, recent_sighting
from repl.core.model import lineage
from repl.core.model.peer_facts import ShownReplica
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason


def has_better_claim(record: VolumeRecord, theirs: ShownReplica) -> bool:
    """Return whether the other node may serve, or may have writes that this one lacks."""
    if theirs.is_primary or has_kept_writes(record, theirs):
        return True
    if not theirs.lineage or record.fresh:
        return bool(theirs.lineage)
    if record.inconsistent and not theirs.inconsistent:
        return True
    newest = theirs.lineage[0]
    if all(entry.id != newest.id for entry in record.lineage):
        return _has_moved_on(record, theirs)
    if not is_level(record, theirs):
        return False
    # Of two replicas of one generation, the one that needs the least force is to serve.
    mine = (record.cache_lost, record.outdated, record.is_follower)
    return (theirs.cache_lost, theirs.outdated, theirs.node_id == newest.follower) < mine


def _has_moved_on(record: VolumeRecord, theirs: ShownReplica) -> bool:
    """Return whether the generations that only the other replica has give it the better claim."""
    ancestor = lineage.common_ancestor(record.lineage, theirs.lineage)
    if ancestor is None or lineage.answered_since(theirs.lineage, ancestor.id):
        return True
    # Nothing is acknowledged under a generation before its members have stored it.
    newer = lineage.since(theirs.lineage, ancestor.id)
    without_me = [entry for entry in newer if record.node_id not in entry.members]
    if ancestor.id == record.generation.id and not theirs.inconsistent:
        return bool(without_me)
    # A handshake would rewind the other node's own generations, which have acknowledged nothing.
    return any(entry.primary != theirs.node_id for entry in without_me)


def unheard(volume: VolumeState) -> list[str]:
    """Return the other nodes that have not shown their replicas lately."""
    return sorted(each.name for each in volume.others() if recent_sighting(each) is None)


def needed(volume: VolumeState) -> list[str]:
    """Return the nodes that `--peer-dead` must name in any case."""
    names = {*volume.peers, *(known.name for known in identity.removed_members(volume))}
    if former_member.may_take_over(volume) and former_member.name(volume):
        names.add(former_member.name(volume))
    if volume.record.is_follower:
        names.update(each.name for each in volume.others())
    return sorted(names)


def better_node(volume: VolumeState) -> Reason | None:
    """Return the advice if a node that runs has a better claim. That is usually to turn to it."""
    is_candidate = not (volume.is_primary or volume.record.fresh or volume.record.inconsistent)
    broken: Peer | None = None
    for each in volume.others():
        sighting = recent_sighting(each)
        if sighting is None or not sighting.has_better_claim:
            continue
        if not (is_candidate and sighting.replica.inconsistent):
            return each.reason("see-better-node")
        broken = each
    if broken is None:
        return None
    # That node only asks for a consistent replica, so the advice must not end there.
    resort = volume.reason("lose-data")
    if absent := unheard(volume):
        return volume.reason("give-up-peer", peer=absent[0], resort=resort)
    return broken.reason("newer-node-is-inconsistent", resort=resort)


def advice(volume: VolumeState) -> Reason:
    """Return the command that promotes this node, or the node to turn to instead."""
    if (better := better_node(volume)) is not None:
        return better
    names = set(needed(volume))
    third = volume.third
    if third is not None and not third.is_established and recent_sighting(third) is None:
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
    sighting = recent_sighting(other)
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
    sighting = recent_sighting(third)
    return sighting is not None and sighting.connected_s >= since_s


def _command(volume: VolumeState, names: list[str]) -> Reason:
    running = [each.name for each in volume.others() if recent_sighting(each) is not None]
    absent = [name for name in names if name not in running]
    if not absent:
        return volume.reason("no-better-replica", names=",".join(names))
    if absent != names:
        return volume.reason("rest-dead", absent=absent[0], names=",".join(names))
    if len(names) > 1:
        return volume.reason("peers-dead", nodes=names, names=",".join(names))
    is_released = volume.record.released
    return volume.reason("peer-dead-after-release" if is_released else "peer-dead", peer=names[0])
