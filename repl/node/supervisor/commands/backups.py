"""What `replctl backup` asks of the daemon, and tells it."""

from __future__ import annotations

from dataclasses import asdict

from repl.api.commands import BackupFound, BackupOnPeer, BackupProgress, JsonObject, StoreList
from repl.node.supervisor.commands.call import Call, handles


@handles(StoreList)
async def list_stores(call: Call, _command: StoreList) -> JsonObject:
    return {"stores": [asdict(each) for each in call.config.stores.values()]}


@handles(BackupOnPeer)
async def ask_peer(call: Call, command: BackupOnPeer) -> JsonObject:
    call.require_up(command)
    return await call.volumes[call.name].backups.ask_peer(command)


@handles(BackupProgress)
async def note_progress(call: Call, command: BackupProgress) -> JsonObject:
    call.volumes[call.name].backups.tracker.on_progress(command)
    return {}


@handles(BackupFound)
async def note_backup(call: Call, command: BackupFound) -> JsonObject:
    call.volumes[call.name].backups.on_found(command)
    return {}
