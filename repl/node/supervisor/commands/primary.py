"""The commands that only the primary of a volume with three replicas runs.

In a pair, the secondary asks its peer over the volume's connection. That does not work for a
follower, whose notices the primary ignores, and it cannot involve a third node. So with three
replicas, both other nodes pass such a command on to the primary's supervisor.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Final

from repl.api import commands
from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected
from repl.messages.errors import NoSuchThing, ReplError
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.remote.relay import is_former, run_on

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
    return _primary_peer(volume)


def _primary_peer(volume: VolumeStatus) -> str:
    primaries = (p["name"] for p in volume["peers"] if is_connected(p) and p["role"] == "primary")
    return next(primaries, "")


async def locate(call: Call, name: str) -> str:
    """Return the primary of any volume, or else a node with a replica. Raises NoSuchThing."""
    is_superseded = call.participant is not None and call.participant.is_superseded(name)
    nodes = [call.config.node.name] if name in call.volumes.workers and not is_superseded else []
    nodes += call.participant.locate(name) if call.participant else ()
    former_ids = call.participant.former_ids(name) if call.participant else ()
    answering = []
    for node in tuple(nodes):
        with contextlib.suppress(ReplError):
            volume = await status_on(call, node, name)
            if is_former(volume, former_ids):
                nodes.remove(node)
                continue
            if found := node if volume["role"] == "primary" else _primary_peer(volume):
                return found
            answering.append(node)
    if not nodes:
        raise NoSuchThing(f"There is no volume {name[:64]}.", "no node has it", "replctl list")
    return (answering or nodes)[0]


async def status_on(call: Call, node: str, name: str) -> VolumeStatus:
    """Return a volume's status on a node, which may be this one. Raises ReplError."""
    if node == call.config.node.name:
        return await call.status_of(name)
    return await call.remote_nodes.volume(node, name)


async def run_at(call: Call, node: str, name: str, command: Command) -> JsonObject:
    """Run a command about a volume on a node, which may be this one. Raises ReplError."""
    if node != call.config.node.name:
        return await run_on(call.remote_nodes, node, command, name, None)
    return await handles.table.get(type(command), Call.forward)(replace(call, name=name), command)


async def node_to_run(call: Call, command: Command) -> str:
    """Return the other node that is to run a command, or "" if this one is."""
    if isinstance(command, _FOR_THE_PRIMARY) and call.worker.last_volume().get("replicas"):
        return await primary_elsewhere(call)
    return ""


async def pass_on(call: Call, node: str, command: Command) -> JsonObject:
    """Run a command about the call's volume on another node. Raises ReplError."""
    return await run_on(call.remote_nodes, node, command, call.name, call.caller_fd)
