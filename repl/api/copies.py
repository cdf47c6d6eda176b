"""How many replicas of a volume are in sync, and what a node knows of a third one.

Only the primary is connected to both other nodes. They know of each other what it tells them.
"""

from __future__ import annotations

from enum import Enum

from repl.api.replicas import is_follower, third_of
from repl.api.schema import UNKNOWN, PeerStatus, ReplicaChange, VolumeStatus
from repl.api.status import is_connected, is_in_charge, is_in_sync, is_split_from_third


class Copies(Enum):
    """The redundancy of a volume with three replicas, as one node sees it."""

    ALL = "all"
    TWO_OF_THREE = "two-of-three"
    ONE = "one-copy"
    #: This node has no contact with a primary, so the other two may or may not be in sync.
    UNKNOWN = "unknown"


def wanted(volume: VolumeStatus) -> int:
    """Return how many replicas the volume is to have."""
    replicas = volume.get("replicas")
    return replicas["wanted"] if replicas else 1 + len(volume["peers"])


def nodes_in_sync(volume: VolumeStatus) -> list[str]:
    """Return those of three replicas that are in sync; nothing if this node cannot know them."""
    replicas = volume.get("replicas")
    if not replicas or volume["disk_state"] == "failed":
        return []
    nodes = replicas["in_sync"]
    if volume["role"] == "primary":
        return nodes if volume["disk_state"] == "up-to-date" else []
    is_told = any(is_connected(peer) and peer["name"] in nodes for peer in volume["peers"])
    return nodes if is_told else []


def count_in_sync(volume: VolumeStatus) -> int | None:
    """Return how many replicas are known to be in sync; None if this node cannot know that."""
    if nodes := nodes_in_sync(volume):
        return len(nodes)
    if is_in_sync(volume):
        return 1 + len(volume["peers"])
    is_only_copy = is_in_charge(volume) and volume["disk_state"] == "up-to-date"
    return 1 if is_only_copy else None


def of_volume(volume: VolumeStatus) -> Copies | None:
    """Return the redundancy of a volume with three replicas; None for any other."""
    if not volume.get("replicas"):
        return None
    count = count_in_sync(volume)
    if count is None:
        return Copies.UNKNOWN
    if count >= wanted(volume):
        return Copies.ALL
    return Copies.ONE if count == 1 else Copies.TWO_OF_THREE


def is_joining(volume: VolumeStatus) -> bool:
    """Return whether this replica is catching up with two others that are in sync."""
    is_behind = volume["role"] != "primary" and not is_in_sync(volume)
    return is_behind and of_volume(volume) is Copies.TWO_OF_THREE


def links(volume: VolumeStatus) -> list[PeerStatus]:
    """Return the nodes whose connection matters here: the peer, and on a primary the third node.

    Any other node is normally not connected to the third. It counts there only in a split-brain.
    """
    third = third_of(volume)
    if third is None or not (volume["role"] == "primary" or is_split_from_third(volume)):
        return volume["peers"]
    return [*volume["peers"], third]


def unlinked(volume: VolumeStatus) -> str:
    """Return the name of the third node if `links` lacks it, or else ""."""
    third = third_of(volume)
    return third["name"] if third is not None and third not in links(volume) else ""


def own_role(volume: VolumeStatus) -> str:
    """Return this node's role for people. To programs, a follower is a secondary."""
    if not volume.get("replicas") or volume["role"] == "primary":
        return volume["role"]
    if volume["disk_state"] == "inconsistent":
        return "joining"
    return "follower" if is_follower(volume) else volume["role"]


def role_of(volume: VolumeStatus, peer: PeerStatus) -> str:
    """Return the same for a node in `links`."""
    replicas = volume.get("replicas")
    if not replicas or peer["role"] != "secondary":
        return peer["role"]
    if peer["disk_state"] == "inconsistent":
        return "joining"
    return "follower" if peer["name"] == replicas["follower"] else peer["role"]


def describe_unlinked(volume: VolumeStatus) -> tuple[str, str, str]:
    """Return the role, the disk state and the activity of the `unlinked` node."""
    name = unlinked(volume)
    replicas = volume.get("replicas")
    nodes = nodes_in_sync(volume)
    if not (replicas and nodes):
        return UNKNOWN, UNKNOWN, "no report"
    source = volume["peers"][0]["name"]
    if name not in nodes:
        return UNKNOWN, UNKNOWN, f"not in sync with {source}"
    role = "follower" if name == replicas["follower"] else "secondary"
    return role, "up-to-date", f"in sync with {source}"


def describe_change(change: ReplicaChange) -> str:
    """Return a change of the replicas' nodes in words."""
    if change["kind"] == "growing":
        return f"growing to three replicas with {change['to']}"
    if change["kind"] == "shrinking":
        without = f" without {change['leaving']}" if change["leaving"] else ""
        return f"shrinking to two replicas{without}"
    return f"replacing the replica on {change['leaving']} with one on {change['to']}"
