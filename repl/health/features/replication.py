"""The replicas, and the link to the peer."""

from __future__ import annotations

from typing import Final

from repl.api import copies
from repl.api.copies import Copies
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import (
    has_diverged,
    is_connected,
    is_in_sync,
    is_peer_in_sync,
    is_split_brain,
    is_stopped,
)
from repl.health.features.serving import absent_worker
from repl.health.finding import (
    CRITICAL,
    DEGRADED,
    NOTE,
    Finding,
    Findings,
    from_problem,
    from_worker,
)
from repl.health.remarks import describe_slow
from repl.messages import units

#: The disk states of a replica whose data cannot be used.
_UNUSABLE = frozenset({"failed", "inconsistent", "diskless"})
_REPLICATION_WORDS = {
    "established": "in sync",
    "settling": "comparing",
    "sync-source": "resyncing",
    "sync-target": "resyncing",
}


def _replicas(volume: VolumeStatus) -> Findings:
    disk, peers, awaited = volume["disk_state"], volume["peers"], _awaits_peer(volume)
    if awaited:
        yield from_worker(volume, DEGRADED, "new", f"new, and not created on {awaited} yet")
    elif disk in _UNUSABLE and _has_no_usable_peer(volume):
        what = f"the local replica is {disk}, and no usable replica is connected"
        yield from_worker(volume, CRITICAL, "no-replica", what)
    is_catching_up = copies.is_joining(volume) and disk != "failed"
    if peers and disk != "up-to-date" and not is_catching_up:
        yield from_worker(volume, DEGRADED, "local-replica", f"the local replica is {disk}")
    if not peers and disk in _UNUSABLE:
        yield from_worker(volume, DEGRADED, "local-replica", f"its only replica is {disk}")


def _peers(volume: VolumeStatus) -> Findings:
    for peer in copies.links(volume):
        if is_split_brain(peer):
            what = f"split-brain with {peer['name']}: the replicas have diverged"
            if peer["connection_state"] != "split-brain":
                what += f"; {peer['name']} is not connected now"
            yield from_worker(volume, CRITICAL, "split-brain", what)
        elif (handshake := peer.get("last_handshake")) and handshake.get("both_primary"):
            what = f"{peer['name']} is primary too, and the connection is refused"
            yield from_worker(volume, CRITICAL, "split-brain", what)
        if not is_peer_in_sync(peer):
            # These two causes mean that no second copy is known. Others tell of a third replica.
            if peer in volume["peers"] and not copies.is_joining(volume):
                cause = "peer-behind" if is_connected(peer) else "peer-away"
                yield from_worker(volume, DEGRADED, cause, _describe_peer(peer))
        elif problem := peer.get("link_problem"):  # otherwise it is in the volume's `why`
            yield from_problem(NOTE, "link", problem)
        if slow := describe_slow(peer):
            yield from_worker(volume, DEGRADED, "peer-slow", slow)


def _strangers(volume: VolumeStatus) -> Findings:
    # The volume is unharmed. The node has a finding of its own, with the next step.
    for stranger in volume.get("strangers", ()):
        what = f"a stranger at {stranger['address']} poses as {stranger['node']}, and is kept out"
        yield Finding(NOTE, "stranger", what, "replctl explain STRANGER", code="STRANGER")


RULES: Final = (_replicas, _peers, _strangers)


def _has_no_usable_peer(volume: VolumeStatus) -> bool:
    """Return whether every peer refuses the connection and reports no usable replica."""
    return bool(volume["peers"]) and all(
        peer["connection_state"] == "refused"
        and peer["disk_state"] not in ("up-to-date", "consistent")
        for peer in volume["peers"]
    )


def _awaits_peer(volume: VolumeStatus) -> str:
    """Return the peer on which a new volume has yet to be created; "" if there is none."""
    for peer in volume["peers"] if volume["generation"]["counter"] == 0 else ():
        if (problem := peer.get("link_problem")) and problem["code"] == "LINK_UNKNOWN_VOLUME":
            return peer["name"]
    return ""


def _describe_peer(peer: PeerStatus) -> str:
    """Return how a peer falls short of being in sync: "not connected to beta"."""
    name, behind_bytes = peer["name"], peer["out_of_sync_bytes"]
    behind = f", {units.format_size(behind_bytes)} out of sync" if behind_bytes else ""
    if not is_connected(peer):
        return f"not connected to {name} ({peer['connection_state']}){behind}"
    if resync := peer["resync"]:
        left = units.format_size(resync["remaining_bytes"])
        if resync["stalled"]:
            return f"resync with {name} is stalled ({resync['stalled']}), {left} left"
        return f"resync with {name} in progress, {left} left"
    if peer["replication_state"] != "established":
        return f"replication with {name} is {peer['replication_state']}{behind}"
    return f"the replica on {name} is {peer['disk_state']}{behind}"


def has_lost_redundancy(volume: VolumeStatus) -> bool:
    """Return whether a volume that is at work, and should have several replicas, has only one."""
    is_at_work = not (absent_worker(volume) or is_stopped(volume) or _awaits_peer(volume))
    if (state := copies.of_volume(volume)) is not None:
        return is_at_work and state is Copies.ONE
    return is_at_work and bool(volume["peers"]) and not is_in_sync(volume)


def redundancy(volume: VolumeStatus) -> str:
    """Return how many replicas are known to be up-to-date now: "2 of 2 replicas up-to-date"."""
    if volume.get("is_former"):
        return "a former volume of this name"
    if has_diverged(volume):
        return "the replicas have diverged"
    if (state := copies.of_volume(volume)) is not None:
        return _redundancy_of_three(volume, state)
    linked = [peer for peer in volume["peers"] if is_connected(peer)]
    good = (volume["disk_state"] == "up-to-date") + sum(
        peer["disk_state"] == "up-to-date" for peer in linked
    )
    total = 1 + len(volume["peers"])
    if not good:
        return "redundancy unknown"
    return f"{good} of {total} {'replica' if total == 1 else 'replicas'} up-to-date"


def _redundancy_of_three(volume: VolumeStatus, state: Copies) -> str:
    if state is Copies.UNKNOWN:
        return "redundancy unknown"
    count = copies.count_in_sync(volume) or 0
    total = max(count, copies.wanted(volume))
    ending = {Copies.TWO_OF_THREE: ", still redundant", Copies.ONE: ", one copy left"}
    return f"{count} of {total} replicas up-to-date{ending.get(state, '')}"


def peer_state(peer: PeerStatus) -> str:
    """Return the state of the replication with a peer: "in sync", "resyncing"..."""
    if peer["replication_state"] == "established" and peer["disk_state"] != "up-to-date":
        return f"replica is {peer['disk_state']}"
    return _REPLICATION_WORDS.get(peer["replication_state"], peer["replication_state"])


def out_of_sync_bytes(volume: VolumeStatus, peer: PeerStatus) -> int | None:
    """Return the bytes that are out of sync with a peer; None if this node cannot know."""
    # A disconnected node that is not up-to-date itself cannot know what its peer has.
    can_know = is_connected(peer) or volume["disk_state"] == "up-to-date"
    return peer["out_of_sync_bytes"] if can_know else None


def link_line(peer: PeerStatus) -> str:
    """Return the state of the connection, and whether it is encrypted: "up 0.4 ms, encrypted"."""
    if not is_connected(peer):
        state = peer["connection_state"]
    elif (slow_s := peer.get("slow_s")) is not None:
        state = f"slow {slow_s:.1f} s"
    elif (trip_s := peer.get("round_trip_s")) is not None:
        state = f"up {trip_s * 1000:.1f} ms"
    else:
        state = "up"
    if "encrypted" in peer:
        state += ", encrypted" if peer["encrypted"] else ", not encrypted"
    return f"{state}  [{problem['code']}]" if (problem := peer.get("link_problem")) else state
