"""Replicas that are in sync and still harm clients: they keep dropping out, or they are slow.

The sentences have no figure that changes, so that one can stand for many volumes.
"""

from __future__ import annotations

from typing import Final

from repl.api import copies
from repl.api.schema import VolumeStatus
from repl.api.status import is_peer_in_sync
from repl.health.finding import DEGRADED, Finding, Findings
from repl.health.remarks import listed
from repl.messages import units
from repl.messages.steps import Advice, Step, Steps


def _unstable(volume: VolumeStatus) -> Findings:
    for each in volume.get("dropouts", ()):
        node = each["node"]
        observer = each["seen_by"]
        times = f"{each['count']} times within a day"
        reset = Step("after the repair", f"replctl connect {volume['name']}", node=observer)
        if each.get("was_cut_off") and "obstacle" not in each:
            sentence = f"{observer} keeps losing {node}, and also etcd or its other links"
            why = f"{sentence}: {times}."
            check = Step(f"check the network of {observer}, then that of {node}", node=observer)
            advice = Advice(check, reset)
        else:
            sentence = f"{node} keeps dropping out"
            total = units.describe_duration(each["unusable_s"])
            why = f"{sentence}: {observer} has lost it {times}, for {total} in all."
            move = _move_from(volume, node)
            if obstacle := each.get("obstacle"):
                sentence += f", and {obstacle['why']}"
                why += f" But {obstacle['why']}."
                move = Advice.from_json(obstacle).after("or")
            check = Step(f"check {node} and its link to {observer}", node=node)
            advice = Advice(check, reset, move)
        yield Finding(DEGRADED, "replica-unstable", sentence, advice, why, "REPLICA_UNSTABLE")


def _slow(volume: VolumeStatus) -> Findings:
    in_sync = [each["name"] for each in copies.links(volume) if is_peer_in_sync(each)]
    nodes = [each for each in volume.get("slow_replicas", ()) if each in in_sync]
    if not nodes:
        return
    if len(nodes) == 1 or not copies.nodes_in_sync(volume):
        node = nodes[0]
        sentence = f"{node} or the link to it keeps clients waiting for seconds"
        advice = Advice(
            Step(
                f"check the disk of {node}, and the speed and load of both ends of its link",
                node=node,
            ),
            _move_from(volume, node),
            _disconnect(volume, node),
        )
    else:
        primary = copies.nodes_in_sync(volume)[0]
        sentence = f"the links from {primary} to {listed(nodes)} keep clients waiting for seconds"
        advice = Advice(
            Step(f"check the speed and load of the network port of {primary}", node=primary),
            _move_from(volume, primary),
        )
    yield Finding(DEGRADED, "replica-slow", sentence, advice, f"{sentence}.", "REPLICA_SLOW")


RULES: Final = (_unstable, _slow)


def _move_from(volume: VolumeStatus, node: str) -> Steps:
    name = volume["name"]
    if not volume.get("in_catalogue"):
        return ""
    if volume.get("move") or volume.get("replica_change"):  # a volume has one move at a time
        return Step("or wait for the move", f"replctl list {name}")
    return Step("or use a spare node", f"replctl move {name} --from {node}")


def _disconnect(volume: VolumeStatus, node: str) -> Steps:
    if volume.get("forwarding"):
        return ""  # it would cut off the clients on that node
    left = "two replicas" if copies.count_in_sync(volume) == 3 else "one replica"
    words = f"or run on {left} until the repair"
    return Step(words, f"replctl disconnect {volume['name']}", node=node)
