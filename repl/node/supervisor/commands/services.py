"""The commands that start, stop or move a volume and its services."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from repl.api.commands import (
    Demote,
    JsonObject,
    ServicesStart,
    ServicesStop,
    Start,
    Stop,
    Switch,
    caller_gone,
)
from repl.messages.errors import Refused
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.pacemaker.resource import move_advice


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
    return await call.lifecycle.services.switch(command)


@handles(ServicesStart)
async def start_services(call: Call, _command: ServicesStart) -> JsonObject:
    return await call.lifecycle.services.start()


@handles(ServicesStop)
async def stop_services(call: Call, command: ServicesStop) -> JsonObject:
    services = call.lifecycle.services
    is_changed = services.are_due
    return await services.stop(closing=command.closing) | {"changed": is_changed}
