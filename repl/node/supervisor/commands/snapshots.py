"""The commands of `replctl snapshot` that need the services, the device or the peer."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from repl.api import standby
from repl.api.commands import (
    DetachSnapshots,
    HolderFreeze,
    HolderThaw,
    JsonObject,
    RestoreBegin,
    SnapshotCreate,
    SnapshotList,
    SnapshotPart,
    SnapshotRollback,
)
from repl.api.groups import overwrite_warnings
from repl.cluster.catalogue.requests import consequences
from repl.cluster.catalogue.requests.consequences import Overwrite, Seen
from repl.cluster.catalogue.requests.preview import Overwritten, Preview
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step
from repl.node.supervisor.commands import primary
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.snapshots import devices
from repl.node.supervisor.snapshots.snapshots import volumes_of


@handles(SnapshotCreate)
async def create(call: Call, command: SnapshotCreate) -> JsonObject:
    call.require_up(command)
    snapshots = call.volumes.snapshots
    names = volumes_of(call.name, command)
    if len(names) == 1 or call.config.cluster is None:  # only a cluster's nodes call each other
        return await snapshots.create(call.name, command)
    parts: dict[str, list[str]] = {}
    for name in names:
        parts.setdefault(await primary.locate(call, name), []).append(name)
    # Every release can take a snapshot whose volumes have one primary.
    if len(parts) == 1 and all(name in call.volumes.workers for name in names):
        return await snapshots.create(call.name, command)
    discard = partial(primary.run_at, call)
    return await snapshots.create_on(parts, command, discard) | {"volumes": names}


@handles(SnapshotPart)
async def take_part(call: Call, command: SnapshotPart) -> JsonObject:
    call.require_up(command)
    return await call.volumes.snapshots.parts.step(command)


@handles(HolderFreeze)
async def freeze(call: Call, command: HolderFreeze) -> JsonObject:
    call.require_up(command)
    return await call.volumes.holder_freezes.freeze(command)


@handles(HolderThaw)
async def thaw(call: Call, command: HolderThaw) -> JsonObject:
    return await call.volumes.holder_freezes.thaw(command)


@handles(DetachSnapshots)
async def detach_snapshots(call: Call, command: DetachSnapshots) -> JsonObject:
    if command.node not in ("", call.config.node.name):
        return await call.remote_nodes.run(command.node, command, timeout_s=command.timeout_s)
    control = Path(call.config.node.control)
    detached = await devices.detach_unused(
        control, command.volume, lambda name, _id: command.name in ("", name)
    )
    return {"detached": detached}


@handles(SnapshotRollback)
async def roll_back(call: Call, command: SnapshotRollback) -> JsonObject:
    call.require_up(command)
    async with _naming_leader(call):
        result = await call.volumes.snapshots.roll_back(call.name, command)
    if not command.dry_run:
        return result
    listed = (await call.worker.run(SnapshotList()))["snapshots"]
    return await _preview(call, consequences.rollback_to(call.name, command.name, listed))


@handles(RestoreBegin)
async def begin_restore(call: Call, command: RestoreBegin) -> JsonObject:
    call.require_up(command)
    async with _naming_leader(call):
        result = await call.volumes.snapshots.begin_restore(call.name, command)
    if not command.dry_run:
        return result
    listed = (await call.worker.run(SnapshotList()))["snapshots"]
    leftovers = list(filter(standby.is_leftover, listed))
    return await _preview(call, Overwrite(Overwritten(call.name, "a backup"), leftovers))


@contextlib.asynccontextmanager
async def _naming_leader(call: Call) -> AsyncIterator[None]:
    """Advise a stop of the services that hold the volume, because they would undo a `detach`."""
    try:
        yield
    except Refused as refusal:
        if refusal.code == "ROLLBACK_CLIENTS":
            status = await call.status_of(call.name)
            group = status.get("group")
            holder = status.get("holder")
            if group and holder and group["leader"] != call.name:
                stop = Step(command=f"replctl services stop {group['leader']}", node=holder["node"])
                take_over = Step(
                    f"or if {holder['node']} is dead, end its hold",
                    f"replctl attach {call.name} --take-over && replctl detach {call.name}",
                    loses=f"the writes that {holder['node']} has not synced",
                )
                refusal.advice = Advice(stop, take_over, refusal.advice.after("if clients remain"))
        raise


async def _preview(call: Call, request: Overwrite) -> JsonObject:
    """Return the result of a dry run that the primary has accepted, so the volume is unused."""
    preview = consequences.of(request, Seen(uses={call.config.node.name: ""}))
    warnings = overwrite_warnings(await call.status_of(call.name))
    return (preview + Preview(notes=warnings)).as_result()
