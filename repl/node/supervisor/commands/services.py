"""The commands that start, stop or move a volume and its services."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from repl.api.commands import (
    Demote,
    GroupMark,
    JsonObject,
    MakeFollower,
    Mark,
    ServicesCheck,
    ServicesForget,
    ServicesStart,
    ServicesStop,
    Start,
    Stop,
    Switch,
    caller_gone,
)
from repl.api.replicas import is_outside_pair, third_of
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected
from repl.cluster.catalogue.model import groups
from repl.messages.errors import Refused, ReplError
from repl.messages.pacemaker import move_advice
from repl.messages.steps import Advice, Step
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.commands.primary import pass_on


@handles(Start)
async def start(call: Call, command: Start) -> JsonObject:
    call.require_up(command)
    await call.lifecycle.start(command.operator, command.timeout_s, call.wanted(command))
    return {"volume": await call.status_of(call.name)}


@handles(Stop)
async def stop(call: Call, command: Stop) -> JsonObject:
    call.require_up(command)
    async with _naming_device(call, command):
        warnings = await call.lifecycle.stop(command.operator, drop_clients=command.drop_clients)
    return {"volume": await call.status_of(call.name), "warnings": warnings}


@handles(Demote)
async def demote(call: Call, command: Demote) -> JsonObject:
    services = call.lifecycle.services
    async with _naming_device(call, command):
        if command.drop_clients:
            warnings = await services.sync_device()
            return await call.forward(command) | {"warnings": warnings}
        if services.has_started:
            return await services.demote(command.operator)
        return await call.forward(command)


@contextlib.asynccontextmanager
async def _naming_device(call: Call, command: Demote | Stop) -> AsyncIterator[None]:
    try:
        yield
    except Refused as refusal:
        if refusal.code != "DEMOTE_CLIENTS":
            raise
        raise await call.lifecycle.services.naming_device(refusal, command.verb) from None


@handles(Switch)
async def switch(call: Call, command: Switch) -> JsonObject:
    if call.config.failover.engine == "pacemaker":
        raise Refused(
            f"Cannot switch {call.name}.",
            "Pacemaker decides where it is primary, and would undo the switch",
            move_advice(command.to or "NODE"),
            code="WRONG_ENGINE",
        )
    if not call.is_waiting():
        raise caller_gone(command.verb)
    volume = await call.worker.await_volume()
    third = third_of(volume)
    if third is not None and volume["role"] != "primary":
        # No primary is connected, or the command would have gone there.
        node = call.config.node.name
        if command.to not in (None, node):
            return await pass_on(call, command.to, command)
        if is_outside_pair(volume, node):
            raise _no_primary(volume, node)
    elif third is not None and third["name"] == command.to and is_connected(third):
        await call.remote_nodes.run(third["name"], ServicesCheck(by=command.by), call.name)
    return await call.lifecycle.services.switch(command)


def _no_primary(volume: VolumeStatus, node: str) -> Refused:
    name, replicas = volume["name"], volume["replicas"]
    assert replicas is not None
    return Refused(
        f"Cannot switch {name} to {node}.",
        f"{node} is neither its primary nor its secondary, and is not connected to a primary",
        Advice(
            Step("first", f"replctl switch {name} --to {replicas['members'][0]}"),
            Step("if that fails", f"replctl list {name}"),
        ),
        code="NOT_PRIMARY",
    )


@handles(MakeFollower)
async def make_follower(call: Call, command: MakeFollower) -> JsonObject:
    volume = await call.worker.await_volume()
    third = third_of(volume)
    what = f"Cannot make {command.node} the follower of {call.name}."
    advice = f"replctl status {call.name}"
    if volume["role"] != "primary":
        why = f"{call.config.node.name} is not connected to a primary"
        raise Refused(what, why, advice, code="NOT_PRIMARY")
    if is_outside_pair(volume, command.node):
        return {}
    if third is None:
        raise Refused(what, "it has no third replica", advice, code="NO_SUCH_PEER")
    services = call.lifecycle.services
    if command.node == call.config.node.name:
        switched = await services.switch(Switch(by=command.by))
        return await pass_on(call, switched["primary"], command)
    await services.make_secondary(third["name"])
    return {}


@handles(ServicesCheck)
async def check_services(call: Call, _command: ServicesCheck) -> JsonObject:
    await call.lifecycle.services.check()
    return {}


@handles(ServicesForget)
async def forget_failures(call: Call, _command: ServicesForget) -> JsonObject:
    await call.lifecycle.services.forget_failures()
    return {}


@handles(GroupMark)
async def mark_for_group(call: Call, _command: GroupMark) -> JsonObject:
    await call.forward(Mark())
    return {}


@handles(ServicesStart)
async def start_services(call: Call, command: ServicesStart) -> JsonObject:
    _refuse_mounted(call, "start")
    third = third_of(call.worker.last_volume())
    if third is not None and is_connected(third):
        with contextlib.suppress(ReplError):  # that node forgets them by itself later
            await call.remote_nodes.run(third["name"], ServicesForget(by=command.by), call.name)
    return await call.lifecycle.services.start()


@handles(ServicesStop)
async def stop_services(call: Call, command: ServicesStop) -> JsonObject:
    _refuse_mounted(call, "stop")
    services = call.lifecycle.services
    is_changed = services.are_due
    return await services.stop(closing=command.closing) | {"changed": is_changed}


def _refuse_mounted(call: Call, verb: str) -> None:
    """Refuse a volume that another one's services mount, and name that one."""
    if call.participant is None or call.volumes[call.name].settings.start:
        return
    if (leader := groups.leader_of(call.participant.copy.catalogue, call.name)) is not None:
        what = f"{call.name} has no services of its own."
        why = f"the services of {leader.name} mount it"
        raise Refused(what, why, f"replctl services {verb} {leader.name}", code="NO_SERVICES")
