"""The commands for the link to the peer."""

from __future__ import annotations

from repl.api.commands import Connect, Disconnect, JsonObject, Notice
from repl.core import actions
from repl.node.worker.commands.call import Call, handles, require_granted


@handles(Connect)
@handles(Disconnect)
async def switch_link(call: Call, command: Connect | Disconnect) -> JsonObject:
    call.served.enable_link(isinstance(command, Connect), command.by)
    return {}


@handles(Notice)
async def send_notice(call: Call, command: Notice) -> JsonObject:
    verdict = await call.ask(actions.SendNotice(command.peer, command.text))
    require_granted(f"Cannot reach {command.peer} about {call.served.name}", verdict)
    return {}
