"""What a replica's status means for a restart, and that report's form in a call between nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from repl.api import copies, progress
from repl.api.replicas import are_all_in_sync, is_follower
from repl.api.schema import VolumeStatus
from repl.api.status import has_diverged, is_connected, is_peer_in_sync, rollback_of
from repl.core.model.fitness import DISK_UNFIT
from repl.messages.steps import Advice, Steps
from repl.node.ipc import Message
from repl.node.supervisor.lifecycle import is_opening
from repl.node.supervisor.remote.peer_calls import shortened
from repl.node.supervisor.restarts.decision import Condition, Role, Sight
from repl.system.typed_json import LENIENT


def role_of(volume: VolumeStatus) -> Role:
    if volume["role"] == "primary":
        return Role.PRIMARY
    return Role.FOLLOWER if is_follower(volume) else Role.SECONDARY


def of_status(volume: VolumeStatus, node: str, *, is_restarting: bool = False) -> Sight:
    """Return the report of a node's own replica, without `start_id` and `pending`."""
    found = _closed(volume, node, is_restarting) or _degraded(volume, node) or _busy(volume, node)
    not_moved = volume["snapshots"].get("not_moved") if "snapshots" in volume else None
    return replace(
        found or Sight(node, Condition.READY),
        role=role_of(volume),
        warning=f"On {node}, {not_moved['why']}" if not_moved else "",
    )


def _sight(node: str, condition: Condition, code: str, why: str, advice: Steps = "") -> Sight:
    return Sight(node, condition, code=code, why=why, advice=Advice(advice))


def _closed(volume: VolumeStatus, node: str, is_restarting: bool) -> Sight | None:
    problem = volume["problem"]
    if is_restarting or (problem is None and is_opening(volume)):
        return _sight(node, Condition.OPENING, "VOLUME_BUSY", f"{node} restarts its replica")
    if problem is None:
        return None
    condition = Condition.OPENING if is_opening(volume) else Condition.FAILED
    why = f"{node}: {problem['what'].rstrip('.')}: {problem['why']}"
    return _sight(node, condition, problem["code"], why, Advice.from_json(problem).on(node))


def _degraded(volume: VolumeStatus, node: str) -> Sight | None:
    """Return why the other replicas could not do without any one of them."""
    name = volume["name"]
    status = f"replctl status {name}"
    if has_diverged(volume):
        return _sight(node, Condition.FAILED, "SPLIT_BRAIN", "it is in a split-brain", status)
    if volume["disk_state"] == "failed":
        why = f"the replica on {node} has failed"
        return _sight(node, Condition.FAILED, "DISK_FAILED", why, Advice(status).on(node))
    if not are_all_in_sync(volume):
        return _behind(volume, node)
    for ailment in volume["fitness"]["ailments"] if "fitness" in volume else ():
        if ailment["code"] in DISK_UNFIT:
            return _sight(node, Condition.DEGRADED, "PEER_UNFIT", ailment["why"], status)
    verify = volume.get("verify")
    for each, damage in verify["damage"].items() if verify else ():
        if verify and damage["damaged_bytes"] > verify["lost_bytes"]:
            why = f"blocks are damaged on {each}, so another replica has their only good copy"
            advice = Advice(f"replctl verify {name} --heal")
            return _sight(node, Condition.DEGRADED, "PEER_NOT_IN_SYNC", why, advice)
    if "resync_order" in volume and volume["resync_order"]["paused"]:
        why = f"resyncs are paused on {node}, so a restarted replica would not catch up"
        advice = Advice(f"replctl resync {name} resume").on(node)
        return _sight(node, Condition.DEGRADED, "VOLUME_BUSY", why, advice)
    return None


def _behind(volume: VolumeStatus, node: str) -> Sight:
    name = volume["name"]
    advice = Advice(f"replctl status {name}", f"then:  replctl wait {name} --for in-sync")
    why = f"not all replicas are in sync, as {node} sees them"
    found = _sight(node, Condition.DEGRADED, "PEER_NOT_IN_SYNC", why, advice)
    for peer in copies.links(volume):
        if resync := peer["resync"]:
            text = progress.line(resync, progress.of_resync(peer, resync))
            why = f"{node} and {peer['name']} resync: {text}"
            return replace(found, why=why, percent=progress.percent(resync))
        if not is_connected(peer):
            problem = peer.get("link_problem")
            why = f"{node} is not connected to {peer['name']}"
            found = replace(found, why=f"{why}: {problem['why']}" if problem else why)
        elif not is_peer_in_sync(peer):
            found = replace(found, why=f"{node} and {peer['name']} are not in sync")
    return found


def _busy(volume: VolumeStatus, node: str) -> Sight | None:
    backup = volume.get("backup")
    services = volume.get("services")
    if rollback_of(volume) is not None:
        why = "a rollback or a restore writes it"
    elif volume.get("growth"):
        why = "it grows"
    elif backup and backup["running"]:
        why = f"a backup reads it on {backup['running']['node']}"
    elif services and services["state"] in ("starting", "stopping"):
        why = f"its services are {services['state']} on {node}"
    else:
        return None
    return _sight(node, Condition.BUSY, "VOLUME_BUSY", why, f"replctl status {volume['name']}")


def to_message(sight: Sight) -> Message:
    """Return a report as a call's result. It fits into a notice."""
    fields = {
        "condition": sight.condition.value,
        "role": sight.role.value,
        "start_id": sight.start_id,
        "pending": list(sight.pending),
        "code": sight.code,
        "why": sight.why,
        "percent": sight.percent,
        "warning": sight.warning,
    }
    return {"replica": shortened(fields | sight.advice.to_json())}


def from_message(node: str, result: Message) -> Sight:
    """Invert `to_message`. Raises ValueError."""
    fields = LENIENT.read(dict[str, Any], result.get("replica"), "replica")
    known = {key: value for key, value in fields.items() if key != "advice"}
    sight = LENIENT.read(Sight, known | {"node": node}, "replica")
    return replace(sight, advice=Advice.from_json(fields))
