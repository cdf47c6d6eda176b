"""The survivor rule: `--lose-data` after a power loss takes account of the replicas that run.

Such a promotion normally removes the current generation from the lineage, so that a replica with
all of its writes is not overwritten. With three replicas, another one may be running although it is
not the peer of this node, and the two would be in a split-brain at once.

This module only answers queries. `Third` records what the other nodes have shown.
"""

from __future__ import annotations

from typing import Final

from repl.core.model.peer_facts import ShownReplica, Sighting
from repl.core.model.record import VolumeRecord
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import Peer, VolumeState

#: The longest wait for the other nodes. It must end before the worker gives the command up.
_WAIT_S_MAX: Final = 15.0


def recent_sighting(other: Peer) -> Sighting | None:
    """Return what a node has shown, unless it would have had time to connect again since."""
    sighting = other.absence.sighting
    volume = other.volume
    if sighting is None or volume.now - sighting.at_s > volume.timeouts.meeting_s:
        return None
    return sighting


def shares_power_loss(volume: VolumeState) -> bool:
    """Return whether this replica and another have both lost power in the current generation.

    As when both members lose power, either of them has every write that is still promised.
    """
    record = volume.record
    if not record.cache_lost or record.inconsistent:
        return False
    sightings = (each.absence.sighting for each in volume.others())
    shown = (each.replica for each in sightings if each is not None)
    return any(each.cache_lost and is_level(record, each) for each in shown)


def is_level(record: VolumeRecord, theirs: ShownReplica) -> bool:
    """Return whether the other replica is consistent, and is named in this one's generation."""
    if record.fresh or not theirs.lineage or theirs.inconsistent:
        return False
    generation = record.generation
    return theirs.lineage[0].id == generation.id and theirs.node_id in generation.named


def has_kept_writes(record: VolumeRecord, theirs: ShownReplica) -> bool:
    """Return whether the other replica has the writes that this one may have lost with power."""
    if not (record.cache_lost and record.lacking) or theirs.inconsistent:
        return False
    if is_level(record, theirs):
        return not theirs.cache_lost
    # It has synced its backing before it stored a later generation.
    return any(entry.id == record.generation.id for entry in theirs.lineage[1:])


def refusal(volume: VolumeState) -> Verdict | None:
    """Return why `--lose-data` must not promote this replica now, or None."""
    record = volume.record
    if volume.third is None or record.inconsistent or not (record.cache_lost and record.lacking):
        return None
    unheard = []
    for each in volume.others():
        sighting = recent_sighting(each)
        if sighting is None:
            unheard.append(each)
        elif has_kept_writes(record, sighting.replica):
            # The operator may have stopped it a moment ago. If not, it shows itself again.
            is_running = sighting.connected_s >= volume.contact.forced_since_s
            code = "PEER_IS_CONNECTED" if is_running else "PROMOTE_HANDSHAKE"
            return refused(code, each.reason("has-kept-writes"))
    waited_s = volume.now - volume.contact.forced_since_s
    wait_s = min(volume.timeouts.meeting_s, _WAIT_S_MAX)
    if unheard and waited_s < wait_s and not shares_power_loss(volume):
        return refused("PROMOTE_HANDSHAKE", unheard[0].reason("survivor-unheard"))
    return None
