"""The queries that tell whether a volume with three replicas would fail over."""

from __future__ import annotations

from typing import Final

from repl.api.commands import FailoverShow, JsonObject, Ping
from repl.messages.errors import ReplError
from repl.node.supervisor.commands.call import Call, handles

PING_TIMEOUT_S: Final = 5.0


@handles(FailoverShow)
async def show(call: Call, _command: FailoverShow) -> JsonObject:
    return {"node": call.config.node.name, "volume": await call.status_of(call.name)}


@handles(Ping)
async def ping(call: Call, command: Ping) -> JsonObject:
    if not command.node:
        return {"problem": ""}
    try:
        await call.remote_nodes.run(command.node, Ping(), timeout_s=PING_TIMEOUT_S)
    except ReplError as error:
        if error.code == "NODE_SILENT":
            return {"problem": "it accepts a connection, but does not answer"}
        return {"problem": error.why or error.what}
    return {"problem": ""}
