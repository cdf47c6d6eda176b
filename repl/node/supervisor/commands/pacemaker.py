"""The actions of Pacemaker's resource agent."""

from __future__ import annotations

from repl.api import commands
from repl.api.commands import JsonObject
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.pacemaker.link import PacemakerLink
from repl.node.supervisor.pacemaker.resource import AgentAction
from repl.vocabulary.errors import Refused


@handles(commands.PacemakerStart)
@handles(commands.PacemakerStop)
@handles(commands.PacemakerMonitor)
@handles(commands.PacemakerNotify)
async def act(call: Call, command: AgentAction) -> JsonObject:
    is_wanted = call.admit(command)
    if not isinstance(call.volumes.arbiter, PacemakerLink):
        raise Refused(
            f"Pacemaker cannot manage {call.name} on {call.config.node.name}.",
            f'its [failover] engine is "{call.config.failover.engine}"',
            'set engine = "pacemaker", and restart repld',
            code="WRONG_ENGINE",
        )
    return await call.volumes.arbiter.resources[call.name].act(command, is_wanted)
