"""Volumes with three replicas: whether one replica is missing, or only one is left."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from repl.api import copies
from repl.api.copies import Copies
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_connected, is_in_sync, is_peer_in_sync, is_split_brain
from repl.health.finding import DEGRADED, Findings, from_worker
from repl.health.remarks import listed
from repl.messages.steps import Advice, Step, Steps
from repl.messages.wording.link import KINDS


def _redundancy(volume: VolumeStatus) -> Findings:
    state = copies.of_volume(volume)
    if state is not Copies.ONE and state is not Copies.TWO_OF_THREE:
        return
    finding = from_worker(volume, DEGRADED, state.value, describe(volume))
    # The worker explains only what concerns its peer.
    why = finding.why or _why(volume)
    yield replace(finding, why=why, steps=finding.advice or _next_step(volume))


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


def _why(volume: VolumeStatus) -> str:
    """Return what the missing replicas do, and what a primary knows of their links."""
    parts = list(_absences(volume))
    for peer in _missing(volume) if volume["role"] == "primary" else ():
        if problem := peer.get("link_problem"):
            parts.append(problem["why"])
        elif refusal := peer.get("refusal"):
            parts.append(refusal)
        elif peer["connection_state"] == "refused" and (handshake := peer.get("last_handshake")):
            parts.append(handshake["sentence"])
    return "; ".join(parts)


def _next_step(volume: VolumeStatus) -> Steps:
    """Return the step for a missing replica, where the worker has given none."""
    name = volume["name"]
    if volume["role"] != "primary":
        primary = next((peer["name"] for peer in volume["peers"] if peer["role"] == "primary"), "")
        if not primary and volume["promotable"]["ok"] and is_in_sync(volume):
            # Only a primary resyncs the third replica.
            return f"replctl promote {name}"
        if not primary:
            return f"replctl list {name}"
        return Step("see the cause", f"replctl status {name}", node=primary)
    for peer in _missing(volume):
        if not is_connected(peer):
            return _reconnect(volume, peer)
        if peer["replication_state"] == "paused":
            return Step(
                command=f"replctl resync {name} resume", where="the node that has paused it"
            )
        if peer["resync"] and peer["resync"]["stalled"]:
            return Step("check the disks and the link", f"replctl status {name}", node=peer["name"])
    return f"nothing to do; to wait:  replctl wait {name} --for in-sync"


def _reconnect(volume: VolumeStatus, peer: PeerStatus) -> Steps:
    """Return the steps that bring back a node that is not connected, or replace its replica."""
    name = volume["name"]
    node = peer["name"]
    problem = peer.get("link_problem")
    step = (problem and Advice.from_json(problem)) or Step(
        "see", f"replctl status {name}", node=node
    )
    kind = KINDS.get(problem["code"]) if problem else None
    # A node that this one has turned away runs, as one with other [failover] settings does.
    is_ended_here = problem and problem["code"] == "LINK_RESTARTED"
    if peer["connection_state"] == "refused":
        handshake = peer.get("last_handshake")
        step = (
            Advice.from_json(handshake)
            if handshake and Advice.from_json(handshake) and not problem
            else step
        )
    elif not is_ended_here and (kind is None or kind.may_be_down):
        step = Advice(Step(f"start repld on {node}", node=node), Advice(step).after("if it runs"))
    change = volume.get("replica_change")
    if not change or change["kind"] != "replacing":
        rebuild = f"replctl move {name} --from {node}"
        return Advice(step, Step("to build that replica on a spare node now", rebuild))
    # A volume has one move at a time.
    if node == change["to"] and node != change["leaving"]:
        return Advice(step, Step("to cancel the move", f"replctl move {name} --cancel"))
    return step


def change_line(volume: VolumeStatus) -> str:
    """Return which replica is being added, removed or replaced; "" if none is."""
    change = volume.get("replica_change")
    return copies.describe_change(change) if change else ""
