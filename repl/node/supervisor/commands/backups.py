"""What `replctl backup` asks of the daemon, and tells it."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from pathlib import Path
from typing import Final

from repl.api.cluster_commands import FateList
from repl.api.commands import (
    BackupAskPrimary,
    BackupChecked,
    BackupDue,
    BackupExpiring,
    BackupForecast,
    BackupFound,
    BackupList,
    BackupOnPeer,
    BackupProgress,
    BackupTable,
    JsonObject,
    SnapshotDelete,
    SnapshotList,
    StoreList,
    VerifyShow,
)
from repl.api.jobs import ListBackups
from repl.api.replicas import is_follower
from repl.cluster.catalogue.model import groups
from repl.config.backups import StoreSettings
from repl.config.key_index import PLACED_KEYS
from repl.messages.errors import NoSuchThing, Refused, ReplError, TimedOut, UsageError
from repl.node.supervisor.backups import child
from repl.node.supervisor.commands import primary
from repl.node.supervisor.commands.call import Call, handles
from repl.system.typed_json import JsonReader

#: How long a store may take to list a volume's backups.
LISTING_S: Final = 15.0


@handles(StoreList)
async def list_stores(call: Call, _command: StoreList) -> JsonObject:
    return {"stores": [asdict(each) for each in call.config.stores.values()]}


@handles(FateList)
async def list_fates(call: Call, _command: FateList) -> JsonObject:
    fates = call.participant.deletion_marker.fates() if call.participant else []
    return {"volumes": [asdict(each) for each in fates]}


@handles(BackupOnPeer)
async def ask_peer(call: Call, command: BackupOnPeer) -> JsonObject:
    call.require_up(command)
    if is_follower(call.worker.last_volume()) and (node := await primary.primary_elsewhere(call)):
        return await primary.pass_on(call, node, command)
    return await call.volumes[call.name].backups.ask_peer(command)


@handles(BackupAskPrimary)
async def ask_primary(call: Call, command: BackupAskPrimary) -> JsonObject:
    call.require_up(command)
    node = await primary.locate(call, call.name)
    if command.request == "status":
        return {"reply": await primary.status_on(call, node, call.name)}
    deletion = SnapshotDelete(name=command.name, by=command.by, meant=command.meant)
    for each in (SnapshotList(), deletion, BackupTable(), VerifyShow()):
        if each.verb == command.request:
            return {"reply": await primary.run_at(call, node, call.name, each)}
    raise UsageError(f"{command.verb} was not run.", "`request` is none that a backup needs")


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


@handles(BackupExpiring)
async def note_expiry(call: Call, command: BackupExpiring) -> JsonObject:
    call.volumes[call.name].backups.on_expiring(command)
    return {}


@handles(BackupForecast)
async def forecast_expiry(call: Call, command: BackupForecast) -> JsonObject:
    call.require_up(command)
    what = f"Cannot list the backups of {call.name}."
    try:
        keep = JsonReader().read(dict[str, int], json.loads(command.keep), "keep")
    except (ValueError, RecursionError):
        raise UsageError(what, "`keep` is no JSON object of counts") from None
    if (store := call.config.stores.get(command.store)) is None:
        why = f"{call.config.node.name} has no store {command.store}"
        raise NoSuchThing(what, why, "add its [stores.NAME] table there", code="NO_SUCH_STORE")
    backups = call.volumes[call.name].backups
    return {"expiring": await backups.forecast(store, keep, max(command.every_s, 0))}


@handles(BackupList)
async def list_backups(call: Call, command: BackupList) -> JsonObject:
    call.require_up(command)
    listings = [_list_in(call, store) for store in call.config.stores.values()]
    return {"stores": await asyncio.gather(*listings)}


async def _list_in(call: Call, store: StoreSettings) -> JsonObject:
    """Return one store's part of the listing. Its failure does not hide the other stores."""
    job = ListBackups(call.name, store.url, store.key_file, store.credentials_file)
    try:
        async with asyncio.timeout(LISTING_S):
            found = await child.run(Path(call.config.node.control), job)
    except TimeoutError:
        what = f"The store {store.name} has not answered."
        step = f"replctl backup list {store.name}"
        found = {"error": TimedOut(what, f"it had {LISTING_S:g} s", step).to_json()}
    except ReplError as error:
        found = {"error": error.to_json()}
    return found | {"name": store.name}


@handles(BackupDue)
async def look_now(call: Call, _command: BackupDue) -> JsonObject:
    call.volumes[call.name].backups.tracker.want_turn()
    return {}


@handles(BackupTable)
async def show_table(call: Call, _command: BackupTable) -> JsonObject:
    # The settings decide which volumes a backup covers.
    group = call.lifecycle.services.group
    if outdated := group.outdated_list() or group.outdated_entry():
        what = f"{call.config.node.name} cannot back {call.name} up."
        raise Refused(what, outdated.why, outdated.advice, code="CATALOGUE_UNAVAILABLE")
    entry_id = call.volumes[call.name].settings.entry_id
    catalogue = call.participant.copy.catalogue if call.participant else None
    entry = catalogue.volumes.get(entry_id) if catalogue else None
    table = entry.settings if entry else call.config.volume_tables.get(call.name, {})
    settings = {key: value for key, value in table.items() if key not in PLACED_KEYS}
    return {
        "settings": settings,
        "pvc": entry.pvc if entry else "",
        "owner": entry.owner if entry else "",
        "accepted_fork": groups.accepted_fork(catalogue, entry_id) if catalogue else "",
    }
