"""The commands of `replctl snapshot` that need the services, the device or the peer."""

from __future__ import annotations

from repl.api.commands import (
    HolderFreeze,
    HolderThaw,
    JsonObject,
    RestoreBegin,
    SnapshotCreate,
    SnapshotRollback,
)
from repl.node.supervisor.commands.call import Call, handles


@handles(SnapshotCreate)
async def create(call: Call, command: SnapshotCreate) -> JsonObject:
    call.require_up(command)
    return await call.volumes.snapshots.create(call.name, command)


@handles(HolderFreeze)
async def freeze(call: Call, command: HolderFreeze) -> JsonObject:
    call.require_up(command)
    return await call.volumes.holder_freezes.freeze(command)


@handles(HolderThaw)
async def thaw(call: Call, command: HolderThaw) -> JsonObject:
    return await call.volumes.holder_freezes.thaw(command)


@handles(SnapshotRollback)
async def roll_back(call: Call, command: SnapshotRollback) -> JsonObject:
    call.require_up(command)
    return await call.volumes.snapshots.roll_back(call.name, command)


@handles(RestoreBegin)
async def begin_restore(call: Call, command: RestoreBegin) -> JsonObject:
    call.require_up(command)
    return await call.volumes.snapshots.begin_restore(call.name, command)
