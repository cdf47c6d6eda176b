"""The facts about a volume with three replicas that follow from its status on one node."""

from __future__ import annotations

from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_in_sync


def third_of(volume: VolumeStatus) -> PeerStatus | None:
    """Return the other node that is not the peer; None for a pair."""
    replicas = volume.get("replicas")
    return replicas["third"] if replicas else None


def other_replicas(volume: VolumeStatus) -> list[PeerStatus]:
    """Return the peer, and then the third node if there is one."""
    third = third_of(volume)
    return [*volume["peers"], third] if third else list(volume["peers"])


def swapped_out(volume: VolumeStatus) -> list[str]:
    """Return the node that a move has replaced as the peer, if any. It may still take over."""
    move = volume.get("move")
    if move is None or all(peer["name"] != move["to"] for peer in volume["peers"]):
        return []
    return [move["from"]]


def is_follower(volume: VolumeStatus) -> bool:
    """Return whether this node's replica is the follower, or was that last."""
    replicas = volume.get("replicas")
    return replicas is not None and replicas["is_follower"]


def is_outside_pair(volume: VolumeStatus, node: str) -> bool:
    """Return whether the volume has three replicas, and that node's is known to be no member.

    It is then the follower, or has yet to join.
    """
    replicas = volume.get("replicas")
    if not replicas or not replicas["members"]:
        return False
    return node not in replicas["members"]


def are_all_in_sync(volume: VolumeStatus) -> bool:
    """Return whether this node knows that every replica is in sync, a third one included."""
    replicas = volume.get("replicas")
    lacks_one = replicas is not None and len(replicas["in_sync"]) < replicas["wanted"]
    return is_in_sync(volume) and not lacks_one
