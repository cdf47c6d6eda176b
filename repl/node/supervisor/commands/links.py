"""The command that tests the link from this node to another."""

from __future__ import annotations

from typing import Final

from repl.api.commands import JsonObject, Ping
from repl.messages.errors import ReplError
from repl.node.supervisor.commands.call import Call, handles

PING_TIMEOUT_S: Final = 5.0


@handles(Ping)
async def ping(call: Call, command: Ping) -> JsonObject:
    if not command.node:
        return {"problem": ""}
    try:
        await call.remote_nodes.run(command.node, Ping(), timeout_s=PING_TIMEOUT_S)
    except ReplError as error:
        # Only the part before the semicolon concerns the link.
        return {"problem": error.why.partition(";")[0] or error.what}
    return {"problem": ""}
