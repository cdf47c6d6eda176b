"""What `replctl backup` asks of the daemon, and tells it."""

from __future__ import annotations

from dataclasses import asdict

from repl.api.commands import (
    BackupChecked,
    BackupDue,
    BackupFound,
    BackupOnPeer,
    BackupProgress,
    BackupTable,
    JsonObject,
    StoreList,
)
from repl.cluster.catalogue.keys import PLACED_KEYS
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


@handles(BackupChecked)
async def note_check(call: Call, command: BackupChecked) -> JsonObject:
    call.volumes[call.name].backups.on_checked(command)
    return {}


@handles(BackupDue)
async def look_now(call: Call, _command: BackupDue) -> JsonObject:
    call.volumes[call.name].backups.tracker.want_turn()
    return {}


@handles(BackupTable)
async def show_table(call: Call, _command: BackupTable) -> JsonObject:
    entry_id = call.volumes[call.name].settings.entry_id
    entry = call.member.copy.catalogue.volumes.get(entry_id) if call.member else None
    table = entry.settings if entry else call.config.volume_tables.get(call.name, {})
    settings = {key: value for key, value in table.items() if key not in PLACED_KEYS}
    return {"settings": settings, "pvc": entry.pvc if entry else ""}
