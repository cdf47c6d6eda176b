"""The actions of Pacemaker's resource agent."""

from __future__ import annotations

from repl.api import commands
from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.messages.errors import Refused
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.pacemaker.link import PacemakerLink
from repl.node.supervisor.pacemaker.resource import Resource


@handles(commands.PacemakerStart)
async def start(call: Call, command: commands.PacemakerStart) -> JsonObject:
    return await _resource(call, command).start(command, call.wanted(command))


@handles(commands.PacemakerStop)
async def stop(call: Call, command: commands.PacemakerStop) -> JsonObject:
    return await _resource(call, command).stop()


@handles(commands.PacemakerMonitor)
async def monitor(call: Call, command: commands.PacemakerMonitor) -> JsonObject:
    return await _resource(call, command).monitor(command)


@handles(commands.PacemakerNotify)
async def notify(call: Call, command: commands.PacemakerNotify) -> JsonObject:
    return await _resource(call, command).notify(command, call.wanted(command))


def _resource(call: Call, command: Command) -> Resource:
    call.require_up(command)
    if not isinstance(call.volumes.arbiter, PacemakerLink):
        raise Refused(
            f"Pacemaker cannot manage {call.name} on {call.config.node.name}.",
            f'its [failover] engine is "{call.config.failover.engine}"',
            'set engine = "pacemaker", and restart repld',
            code="WRONG_ENGINE",
        )
    return call.volumes.arbiter.resources[call.name]
