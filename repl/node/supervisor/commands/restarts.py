"""The restart of a volume's replicas in turn. Each request asks all nodes, and takes one step."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import time
from collections.abc import Sequence
from typing import Final

from repl.api.commands import (
    JsonObject,
    MakeFollower,
    Restart,
    RestartReplica,
    RestartSight,
    Switch,
    caller_gone,
)
from repl.api.declaration import Command
from repl.api.replicas import other_replicas
from repl.api.status import is_connected
from repl.cluster.catalogue.model.entries import NodeState
from repl.health.remarks import listed
from repl.messages import settings
from repl.messages.errors import Refused, ReplError, UsageError, is_error_code
from repl.messages.steps import Advice, Step
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.commands.primary import run_at
from repl.node.supervisor.restarts import decision, sights
from repl.node.supervisor.restarts.decision import Action, Condition, Course, Role, Sight, Turn
from repl.system.typed_json import JsonReader

#: How long a first request waits for a replica that has just started to get in sync.
SETTLE_S: Final = 5.0
POLL_PAUSE_S: Final = 0.25
#: Three replicas need up to five. More mean that something undoes or refuses them.
CHANGES_MAX: Final = 15
RETRY_PAUSE_S: Final = 1.0
#: After these, the next request asks the nodes again, and decides anew.
_PASSING_CODES: Final = frozenset(
    {
        "VOLUME_BUSY",
        "PEER_NOT_IN_SYNC",
        "NOT_PRIMARY",
        "TIMED_OUT",
        "NODE_SILENT",
        "NODE_UNREACHABLE",
        "WORKER_SILENT",
        "SHUTTING_DOWN",
    }
)
#: A client prevents the step. Any other refusal means that a replica cannot take its role.
_IN_USE_CODES: Final = frozenset({"DEMOTE_CLIENTS", "DEVICE_IN_USE"})


@handles(RestartSight)
async def report_replica(call: Call, command: RestartSight) -> JsonObject:
    return await call.volumes.replica_of(call.name).on_sight(command)


@handles(RestartReplica)
async def restart_replica(call: Call, command: RestartReplica) -> JsonObject:
    call.require_up(command)
    return await call.volumes.replica_of(call.name).on_restart(command)


@handles(Restart)
async def restart(call: Call, command: Restart) -> JsonObject:
    call.require_up(command)
    if call.config.failover.engine == "pacemaker":
        raise Refused(
            f"Cannot restart {call.name}.",
            "Pacemaker decides where it runs, and would take a stop for a failure",
            Step(
                "for one node after the other, while all are in sync",
                "crm_resource --restart --resource CLONE --node NODE",
            ),
            code="WRONG_ENGINE",
        )
    if not command.progress:
        return await _begin(call, command)
    if command.dry_run:
        raise UsageError("restart: the request cannot be used", "a dry run has no `progress`")
    return await _go_on(call, command, _read_course(command.progress))


async def _begin(call: Call, command: Restart) -> JsonObject:
    """Check all that can be known beforehand, and return the plan. This changes nothing."""
    found = await _settled_sights(call)
    decisive = decision.worst(found)
    course = decision.begin(found, only_pending=command.only_pending)
    if not course.due and all(each.start_id for each in found):
        result = _result(call, command, course, found)
        if decisive.condition not in (Condition.READY, Condition.BUSY):
            # An interrupted restart may have applied the last setting, and failed with it.
            why = decisive.why.rstrip(".")
            result["warnings"].append(f"{why}. See:  replctl status {call.name}")
        return result | {"done": True}
    if decisive.condition in (Condition.FAILED, Condition.DEGRADED):
        raise _refusal(call, decisive)
    if decisive.condition is not Condition.READY:
        return _result(call, command, None, found, waiting=decisive)
    turns = decision.plan(course, found)
    _check_nodes(call, found, turns)
    for sight in decision.left(course, found):
        await _check_use(call, command, sight.node)
    result = _result(call, command, course, found)
    return result | {"done": command.dry_run, "steps": [_shown(each, found) for each in turns]}


async def _go_on(call: Call, command: Restart, course: Course) -> JsonObject:
    found = await _sights(call)
    decisive = decision.worst(found)
    if decisive.condition is Condition.FAILED:
        raise _stopped(call, command, course, found, _refusal(call, decisive))
    if decisive.condition is not Condition.READY:
        return _result(call, command, course, found, waiting=decisive)
    if (turn := decision.next_turn(course, found)) is None:
        return _result(call, command, course, found) | {"done": True}
    if not call.is_waiting():
        raise caller_gone(command.verb)
    is_return = not decision.left(course, found)
    course = decision.counting(course, turn)
    try:
        if course.changes > CHANGES_MAX:
            why = "another command or the cluster keeps changing its roles"
            advice = f"replctl events {call.name}"
            raise Refused(f"Cannot restart {call.name}.", why, advice, code="VOLUME_BUSY")
        warnings = await _take(call, command, turn, found)
    except ReplError as error:
        if error.code in _PASSING_CODES and course.changes < CHANGES_MAX:
            await asyncio.sleep(RETRY_PAUSE_S)
            waiting = _unanswered(turn.node, error)
            return _result(call, command, course, found, waiting=waiting)
        error.why = f"{error.what.rstrip('.')}: {error.why}"
        if not (is_return and error.code in _IN_USE_CODES):
            raise _stopped(call, command, course, found, error) from None
        result = _result(call, command, course, found)
        result["warnings"].append(f"The roles are not as before. {error.why}.")
        return result | {"done": True}
    result = _result(call, command, course, decision.after(turn, found))
    result["warnings"] += warnings
    return result | {"taken": _shown(turn, found), "restarted": decision.restarted(course, found)}


async def _take(call: Call, command: Restart, turn: Turn, found: Sequence[Sight]) -> list[str]:
    """Take a step, and return its warnings. Raises ReplError."""
    if turn.action is Action.RESTART:
        await _run_on(call, turn.node, _for_replica(command, dry_run=False))
        # A question that the peer's stop swallows would be waited for in vain.
        await asyncio.sleep(POLL_PAUSE_S)
        return []
    change: Command = MakeFollower(node=turn.node, by=command.by)
    if turn.action is Action.SWITCH:
        change = Switch(to=turn.node, drop_clients=command.drop_clients, by=command.by)
    # Either node of a pair can lead a switch, also without a cluster.
    is_pair = not decision.node_with(found, Role.FOLLOWER)
    node = call.config.node.name if is_pair else decision.node_with(found, Role.PRIMARY)
    return list((await run_at(call, node, call.name, change)).get("warnings", ()))


# Asking the nodes.


async def _run_on(call: Call, node: str, command: Command) -> JsonObject:
    """Run a command on a node with a replica. Without a cluster, only the peer takes calls."""
    if call.participant is None and node != call.config.node.name:
        return await call.lifecycle.services.run_on_peer(command)
    return await run_at(call, node, call.name, command)


def _for_replica(command: Restart, *, dry_run: bool) -> RestartReplica:
    return RestartReplica(
        only_pending=command.only_pending,
        drop_clients=command.drop_clients,
        dry_run=dry_run,
        by=command.by,
    )


async def _settled_sights(call: Call) -> list[Sight]:
    until_s = time.monotonic() + SETTLE_S
    while True:
        found = await _sights(call)
        is_degraded = decision.worst(found).condition is Condition.DEGRADED
        if not is_degraded or time.monotonic() >= until_s:
            return found
        await asyncio.sleep(POLL_PAUSE_S)


async def _sights(call: Call) -> list[Sight]:
    """Return the report of each replica, this node's first. Raises Refused."""
    node = call.config.node.name
    own = await _sight_of(call, node)
    others = _other_nodes(call)
    if not others:
        raise Refused(
            f"Cannot restart {call.name} in turn.",
            f"{node} has its only replica, so no node could serve it meanwhile",
            Step("to restart it all the same", settings.restart(call.name), node=node),
            code="NO_SUCH_PEER",
        )
    if call.participant is None and not any(map(is_connected, call.worker.last_volume()["peers"])):
        # This node's own report has the better reason.
        why = f"{node} is not connected to {others[0]}"
        return [own, Sight(others[0], Condition.DEGRADED, code="PEER_NOT_IN_SYNC", why=why)]
    found = [own, *await asyncio.gather(*(_sight_of(call, each) for each in others))]
    if why := _unsettled(call, found):
        advice = Advice(f"replctl status {call.name}")
        found[0] = dataclasses.replace(
            own, condition=Condition.DEGRADED, code="VOLUME_BUSY", why=why, advice=advice
        )
    return found


def _other_nodes(call: Call) -> list[str]:
    """Return the other nodes with a replica. A worker that is not open may not name them all."""
    configured = call.config.volumes[call.name]
    known = [each["name"] for each in other_replicas(call.worker.last_volume())]
    return sorted(set(configured.others or known or configured.peers))


def _unsettled(call: Call, found: Sequence[Sight]) -> str:
    """Return why replicas that are all ready allow no step, or ""."""
    if decision.worst(found).condition not in (Condition.READY, Condition.BUSY):
        return ""
    entry_id = call.config.volumes[call.name].entry_id
    entry = call.participant.copy.catalogue.volumes.get(entry_id) if call.participant else None
    if entry is not None and entry.creation is not None:
        return "its creation has not finished"
    if entry is not None and (entry.move or entry.relocation or entry.is_shrinking):
        return "one of its replicas is being moved, added or removed"
    return "" if decision.are_roles_settled(found) else "its roles are changing"


async def _sight_of(call: Call, node: str) -> Sight:
    try:
        return sights.from_message(node, await _run_on(call, node, RestartSight()))
    except ValueError as error:
        why = f"the report of {node} cannot be understood: {error}"
        raise ReplError(f"Cannot restart {call.name}.", why, "replctl version") from None
    except ReplError as error:
        if error.code != "PEER_TOO_OLD":
            return _unanswered(node, error)
    by_hand = "or on one node at a time, while it is not primary and all are in sync"
    raise Refused(
        f"Cannot restart {call.name} in turn.",
        f"{node} runs an older release",
        Advice(
            Step(f"upgrade {node}, which also restarts its replica", node=node),
            Step(by_hand, settings.restart(call.name)),
        ),
        code="PEER_TOO_OLD",
    )


def _unanswered(node: str, error: ReplError) -> Sight:
    why = f"{error.what.rstrip('.')}: {error.why}"
    return Sight(node, Condition.DEGRADED, code="PEER_NOT_IN_SYNC", why=why, advice=error.advice)


# Refusals.


def _refusal(call: Call, sight: Sight) -> Refused:
    code = sight.code if is_error_code(sight.code) else "PEER_NOT_IN_SYNC"
    return Refused(f"Cannot restart {call.name}.", sight.why, sight.advice, code=code)


def _check_nodes(call: Call, found: Sequence[Sight], turns: Sequence[Turn]) -> None:
    """Raise Refused if the replicas could not meet again, or the cluster would undo a step."""
    what = f"Cannot restart {call.name} in turn."
    for sight in found:
        if keys := settings.REPLACE_A_REPLICA.intersection(sight.pending):
            replaced = "peer" if "peers" in keys else "backing"
            why = f"{sight.node} would start with another {replaced}"
            advice = Step("restart it by hand", settings.restart(call.name), node=sight.node)
            raise Refused(what, why, advice, code="PEER_NOT_IN_SYNC")
    if call.participant is None or all(each.action is Action.RESTART for each in turns):
        return
    view = call.participant.copy.view()
    for node in (each.node for each in found):
        if view.state_of(node) is not NodeState.ACTIVE:
            why = f"{node} is drained, so it cannot take another node's role meanwhile"
            raise Refused(what, why, f"replctl node resume {node}", code="VOLUME_BUSY")


async def _check_use(call: Call, command: Restart, node: str) -> None:
    try:
        await _run_on(call, node, _for_replica(command, dry_run=True))
    except Refused as refusal:
        # The refusal may be that of the switch.
        refusal.what = f"Cannot restart {call.name} on {node}."
        raise


def _stopped(
    call: Call, command: Restart, course: Course, found: Sequence[Sight], error: ReplError
) -> ReplError:
    """Return the error of a restart that has begun, with how far it is."""
    done = listed(decision.restarted(course, found)) or "no node"
    primary = decision.node_with(found, Role.PRIMARY)
    again = settings.restart_in_turn(call.name, only_pending=command.only_pending)
    advice = error.advice + Step("then, to go on", again)
    if course.changes and course.primary not in (primary, ""):
        advice += Step("and to move it back", f"replctl switch {call.name} --to {course.primary}")
    what = f"The restart of {call.name} has stopped. It has restarted on {done}."
    return type(error)(what, error.why, advice, code=error.code)


# The result.


def _read_course(text: str) -> Course:
    try:
        return JsonReader().read(Course, json.loads(text), "progress")
    except (ValueError, RecursionError):
        why = "`progress` is not that of an earlier result"
        raise UsageError("restart: the request cannot be used", why) from None


def _shown(turn: Turn, found: Sequence[Sight]) -> JsonObject:
    is_restart = turn.action is Action.RESTART
    keys = [key for each in found if is_restart and each.node == turn.node for key in each.pending]
    return {"action": turn.action.value, "node": turn.node, "settings": keys}


def _shown_wait(sight: Sight) -> JsonObject:
    is_stalled = sight.condition is Condition.DEGRADED and sight.percent is None
    return {"why": sight.why, "percent": sight.percent, "is_stalled": is_stalled}


def _result(
    call: Call,
    command: Restart,
    course: Course | None,
    found: Sequence[Sight],
    waiting: Sight | None = None,
) -> JsonObject:
    """Return the result of a request that has taken no step, and has not ended the restart."""
    return {
        "name": call.name,
        "done": False,
        "dry_run": command.dry_run,
        "progress": json.dumps(dataclasses.asdict(course)) if course else "",
        "steps": [],
        "taken": None,
        "waiting": _shown_wait(waiting) if waiting else None,
        "restarted": decision.restarted(course, found) if course else [],
        "primary": decision.node_with(found, Role.PRIMARY) or None,
        "warnings": [each.warning for each in found if each.warning and not waiting],
    }
