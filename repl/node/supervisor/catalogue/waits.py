"""What a volume's status says while a move or a drain waits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from repl.api.problems import problem_status
from repl.api.schema import VolumeStatus
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.messages.steps import Advice, Step

#: The refusals of a switch that last until an operator acts.
_BY_A_USER: Final = ("DEMOTE_CLIENTS", "DEVICE_IN_USE")


def with_blocked_handover(status: VolumeStatus, trouble: Trouble | None) -> VolumeStatus:
    """Name the client or the device that keeps the primary here. `trouble` is the last duty's."""
    if trouble is None or trouble.code not in _BY_A_USER or status["role"] != "primary":
        return status
    advice = trouble.advice
    if trouble.code == "DEMOTE_CLIENTS":
        dropping = [step for step in advice if step.loses]
        advice = Advice(Step("stop them; the switch then follows by itself"), *dropping)
    return status | {"blocked_handover": problem_status(trouble.code, trouble.why, advice)}


def with_obstacles(status: VolumeStatus, obstacles: Mapping[str, Trouble]) -> VolumeStatus:
    """Add why the replicas that keep dropping out do not move. `obstacles` are by node."""
    dropouts = [each.copy() for each in status.get("dropouts", ())]
    for each in dropouts:
        if trouble := obstacles.get(each["node"]):
            each["obstacle"] = problem_status(trouble.code, trouble.why, trouble.advice)
    return status | {"dropouts": dropouts}


def with_waiting_move(
    status: VolumeStatus, view: ClusterView, entry: VolumeEntry, node: str
) -> VolumeStatus:
    """Explain why a move has not begun to copy to this node.

    Until then the staying node closes this node's connections, which is no fault of the link.
    """
    if entry.move is None or entry.move.newcomer.node != node or len(status["peers"]) != 1:
        return status
    (peer,) = status["peers"]
    problem = peer.get("link_problem")
    reports = {each.node: view.report_of(entry.name, each) for each in entry.replicas}
    staying = reports.get(peer["name"])
    if not (
        problem
        and problem["code"] == "LINK_CLOSED"
        and staying
        and staying.copying.move == "waiting"
    ):
        return status
    leaving = reports.get(entry.move.leaving)
    cause = leaving.trouble.why if leaving and leaving.trouble else staying.copying.move_why
    return status | {
        "why": f"The move to {node} waits: {cause.rstrip('.')}.",
        "peers": [peer | {"link_problem": None, "last_failure": ""}],
    }
