"""The commands that only the primary of a volume with three replicas runs.

In a pair, the secondary asks its peer over the volume's connection. That does not work for a
follower, whose notices the primary ignores, and it cannot involve a third node. So with three
replicas, both other nodes pass such a command on to the primary's supervisor.
"""

from __future__ import annotations

from typing import Final

from repl.api import commands
from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.status import is_connected
from repl.node.supervisor.commands.call import Call
from repl.node.supervisor.relay import run_on

_FOR_THE_PRIMARY: Final = (
    commands.FailoverPause,
    commands.FailoverResume,
    commands.FailoverShow,
    commands.Grow,
    commands.GrowStop,
    commands.MakeFollower,
    commands.ServicesStart,
    commands.SnapshotCreate,
    commands.SnapshotDelete,
    commands.SnapshotRollback,
    commands.Switch,
)


async def primary_elsewhere(call: Call) -> str:
    """Return the peer if it is connected and primary, or else ""."""
    volume = await call.worker.await_volume()
    if volume["role"] == "primary" or call.config.cluster is None:
        return ""
    primaries = (p["name"] for p in volume["peers"] if is_connected(p) and p["role"] == "primary")
    return next(primaries, "")


async def node_to_run(call: Call, command: Command) -> str:
    """Return the other node that is to run a command, or "" if this one is."""
    if isinstance(command, _FOR_THE_PRIMARY) and call.worker.last_volume().get("replicas"):
        return await primary_elsewhere(call)
    return ""


async def pass_on(call: Call, node: str, command: Command) -> JsonObject:
    """Run a command about the call's volume on another node. Raises ReplError."""
    return await run_on(call.remote_nodes, node, command, call.name, call.caller_fd)
