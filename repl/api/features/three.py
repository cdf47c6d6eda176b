"""Volumes with three replicas: whether one replica is missing, or only one is left."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from repl.api import copies
from repl.api.copies import Copies
from repl.api.finding import DEGRADED, Findings, from_worker
from repl.api.remarks import listed
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_connected, is_in_sync, is_peer_in_sync, is_split_brain


def _redundancy(volume: VolumeStatus) -> Findings:
    state = copies.of_volume(volume)
    if state is not Copies.ONE and state is not Copies.TWO_OF_THREE:
        return
    finding = from_worker(volume, DEGRADED, state.value, describe(volume))
    yield replace(finding, next_step=finding.next_step or _next_step(volume))


RULES: Final = (_redundancy,)


def describe(volume: VolumeStatus) -> str:
    """Return how many replicas are in sync, and what the others do. At least one must be missing.

    The sentence has no figure that changes, so that one can stand for many volumes.
    """
    if copies.of_volume(volume) is Copies.ONE:
        nodes = copies.nodes_in_sync(volume)
        summary = f"one copy left, on {nodes[0]}" if nodes else "one copy left"
    else:
        summary = "two of three replicas in sync, still redundant"
    if change := volume.get("replica_change"):
        summary += f" ({copies.describe_change(change)})"
    absences = list(_absences(volume))
    return f"{summary}: {listed(absences)}" if absences else summary


def _absences(volume: VolumeStatus) -> Iterator[str]:
    """Yield a clause for each replica that is not in sync."""
    if volume["role"] == "primary":
        yield from map(_describe_absence, _missing(volume))
        return
    if not is_in_sync(volume):
        is_resyncing = any(peer["resync"] for peer in volume["peers"])
        yield "this replica is being resynced" if is_resyncing else "this replica is not in sync"
    third = copies.unlinked(volume)
    if third and third not in copies.nodes_in_sync(volume):
        yield f"{third} is not in sync"


def _missing(volume: VolumeStatus) -> list[PeerStatus]:
    """Return the nodes that a primary does not count as in sync."""
    nodes = copies.nodes_in_sync(volume)
    return [peer for peer in copies.links(volume) if peer["name"] not in nodes]


def _describe_absence(peer: PeerStatus) -> str:
    name = peer["name"]
    if is_split_brain(peer):
        return f"{name} has diverged"
    if peer["connection_state"] == "refused":
        return f"the connection to {name} is refused"
    if not is_connected(peer):
        return f"{name} is not connected"
    if peer["replication_state"] == "paused":
        return f"the resync to {name} is paused"
    if resync := peer["resync"]:
        return (
            f"the resync to {name} is stalled" if resync["stalled"] else f"{name} is being resynced"
        )
    return f"{name} is joining" if is_peer_in_sync(peer) else f"{name} is not in sync"


def _next_step(volume: VolumeStatus) -> str:
    """Return the step for a missing replica, where the worker has given none."""
    name = volume["name"]
    if volume["role"] != "primary":
        primary = next((peer["name"] for peer in volume["peers"] if peer["role"] == "primary"), "")
        if not primary:
            return f"replctl list {name}"
        return f"see the cause on {primary}:  replctl status {name}"
    for peer in _missing(volume):
        if not is_connected(peer):
            node = peer["name"]
            return (
                f"check that repld runs on {node}, and there:  replctl status {name}   "
                f"If {node} is lost for good:  replctl move {name} --from {node}"
            )
    return f"wait for the resync:  replctl wait {name} --for in-sync"


def change_line(volume: VolumeStatus) -> str:
    """Return which replica is being added, removed or replaced; "" if none is."""
    change = volume.get("replica_change")
    return copies.describe_change(change) if change else ""
