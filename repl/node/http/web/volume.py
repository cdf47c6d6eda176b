"""The parts of one volume's view as JSON. `static/volume.js` draws them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from repl.api import copies, progress
from repl.api.commands import JsonObject
from repl.api.schema import (
    UNKNOWN,
    ErrorStatus,
    PeerStatus,
    ProgressStatus,
    SnapshotEntry,
    UsageStatus,
    VolumeStatus,
    conform,
)
from repl.api.status import (
    corrupting_nodes,
    is_connected,
    is_diverged_alone,
    is_forwarding,
    is_in_sync,
    is_split_brain,
    unfinished_verify,
)
from repl.health import explanations, health, summaries, usage_view
from repl.health.features import replication, serving
from repl.health.summaries import Line
from repl.messages import units
from repl.messages.sanitize import one_line
from repl.node.http.web.tables import Cell, row, table
from repl.node.http.web.texts import presentable, services_of

_DISK_LEVELS: Final = {"up-to-date": "ok", "failed": "critical", UNKNOWN: "unknown"}
_DIVERGED: Final = {"disk": "diverged", "level": "critical"}
_CORRUPTING: Final = {"disk": "corrupts data", "level": "degraded"}
_USAGE_HEADS: Final = ("NODE", "USED", "BACKING", "SNAPSHOTS", "UNDO", "METADATA")
_SNAPSHOT_HEADS: Final = ("NAME", "TAKEN", "NODES", "HOLDS", "FREES")
_BACKUP_HEADS: Final = ("ID", "TAKEN", "NODE", "SIZE", "ADDED")
_SETTING_HEADS: Final = ("KEY", "VALUE", "DEFAULT")


def details_of(node: str, volume: VolumeStatus) -> JsonObject:
    """Return the top of the view: the card, and what is wrong with the volume."""
    advice = explanations.of_volumes([volume]).own[volume["name"]]
    card = card_of(node, volume, [])
    # These two lines stand above their lists.
    facts = dict(card["facts"])
    listed = {"snapshots": facts.pop("Snapshot", ""), "backups": facts.pop("Backup", "")}
    details = card | {
        "facts": list(facts.items()),
        "summaries": listed,
        "advice": advice,
    }
    return presentable(details, services_of([volume]))


def card_of(node: str, volume: VolumeStatus, explanation: list[Line]) -> JsonObject:
    """Describe a volume and its replicas, as `node` sees them."""
    level = health.judge_volume(volume).level.name.lower()
    size = units.format_size(volume["size_bytes"]) if volume["size_bytes"] else "size unknown"
    own = _replica(node, copies.own_role(volume), volume["disk_state"], serving.state(volume))
    if is_diverged_alone(volume):
        own |= _DIVERGED
    others = [_peer_replica(volume, peer) for peer in copies.links(volume)]
    if third := copies.unlinked(volume):
        others.append(_replica(third, *copies.describe_unlinked(volume)))
    return {
        "name": volume["name"],
        "summary": f"{size} · {replication.redundancy(volume)}",
        "state": {"level": level, "words": "healthy" if level == "ok" else level},
        "replicas": [_with_damage(volume, replica) for replica in (own, *others)],
        "progress": list(_progress(volume)),
        "facts": [*summaries.lines(volume), *explanation],
        "idle": _why_idle(volume),
    }


def _replica(node: str, role: str, disk: str, detail: str) -> JsonObject:
    level = _DISK_LEVELS.get(disk, "degraded")
    return {"node": node, "role": role, "disk": disk, "level": level, "detail": detail}


def _with_damage(volume: VolumeStatus, replica: JsonObject) -> JsonObject:
    """Mark a replica that would otherwise look well, if it has damaged blocks or a bad disk."""
    if replica["level"] != "ok":
        return replica
    found = volume.get("verify")
    damage = found["damage"].get(replica["node"]) if found else None
    if not (found and damage and damage["damaged_bytes"]):
        return replica | _CORRUPTING if replica["node"] in corrupting_nodes(volume) else replica
    disk = f"{units.format_size(damage['damaged_bytes'])} damaged"
    return replica | {"disk": disk, "level": "critical" if found["lost_bytes"] else "degraded"}


def _peer_replica(volume: VolumeStatus, peer: PeerStatus) -> JsonObject:
    if is_split_brain(peer):
        return _replica(peer["name"], peer["role"], UNKNOWN, "") | _DIVERGED
    if is_connected(peer):
        role = copies.role_of(volume, peer)
        return _replica(peer["name"], role, peer["disk_state"], replication.peer_state(peer))
    behind_bytes = replication.out_of_sync_bytes(volume, peer)
    detail = f"{units.format_size(behind_bytes)} out of sync" if behind_bytes else "not connected"
    return _replica(peer["name"], UNKNOWN, UNKNOWN, detail)


def _progress(volume: VolumeStatus) -> Iterator[JsonObject]:
    for peer in copies.links(volume):
        if resync := peer["resync"]:
            way = {"sync-source": "to", "sync-target": "from"}.get(
                peer["replication_state"], "with"
            )
            parts = progress.of_resync(peer, resync) + progress.bottleneck(resync)
            yield _bar(f"Resync {way} {peer['name']}", resync, parts)
    if (move := volume.get("move")) and (copy := move["progress"]):
        is_planned = is_in_sync(volume)
        parts = progress.of_copy(copy) + progress.bottleneck(copy, is_planned=is_planned)
        yield _bar(f"{'Move' if is_planned else 'Rebuild'} to {move['to']}", copy, parts)
    if run := unfinished_verify(volume):
        yield _bar(progress.run_name(run).capitalize(), run, progress.of_verify(run))


def _bar(title: str, work: ProgressStatus, parts: list[str]) -> JsonObject:
    return {"title": title, "percent": progress.percent(work), "detail": " · ".join(parts)}


def _why_idle(volume: VolumeStatus) -> str:
    """Return the words for a chart without values."""
    primary = next((peer["name"] for peer in volume["peers"] if peer["role"] == "primary"), None)
    if volume["serving"] or is_forwarding(volume) or primary is None:
        return "No requests"
    return f"Clients use {primary}"


def usage_of(usages: Mapping[str, UsageStatus | None]) -> JsonObject:
    """Return the space that the volume takes on each node. None stands for an unknown one."""
    rows = [
        row([node, *usage_view.cells(usage)], "ok" if usage else "unknown")
        for node, usage in usages.items()
    ]
    return presentable(table(_USAGE_HEADS, rows))


def snapshots_of(listing: JsonObject) -> JsonObject:
    """Return the result of `SnapshotList` as a table, the newest first."""
    entries = [conform(SnapshotEntry, each) for each in listing["snapshots"]]
    return presentable(table(_SNAPSHOT_HEADS, map(_snapshot_row, reversed(entries))))


def _snapshot_row(snapshot: SnapshotEntry) -> JsonObject:
    sizes = (snapshot["used_bytes"], snapshot["freed_bytes"])
    shown = ["-" if size is None else units.format_size(size) for size in sizes]
    cells: list[Cell] = [
        snapshot["name"],
        snapshot["made_at_s"],
        ", ".join(snapshot["nodes"]),
        *shown,
    ]
    if snapshot["damaged"]:
        return row(cells, "degraded", "damaged")
    return row(cells, why="not verified yet" if snapshot.get("doubted") else "")


def backups_of(listing: JsonObject, volume_id: str) -> JsonObject:
    """Return the result of `BackupList`, with a table for each store that has answered."""
    return presentable({"stores": [_store(each, volume_id) for each in listing["stores"]]})


def _store(store: JsonObject, volume_id: str) -> JsonObject:
    if "error" in store:
        return {"name": store["name"], "error": conform(ErrorStatus, store["error"])}
    rows = (_backup_row(each, volume_id) for each in store["backups"])
    return table(_BACKUP_HEADS, rows) | {
        "name": store["name"],
        "has_more": store["has_more"],
        "unreadable": store["unreadable"],
    }


def _backup_row(backup: JsonObject, volume_id: str) -> JsonObject:
    cells = [
        backup["id"],
        backup["made_at_s"],
        backup["node"],
        units.format_size(backup["size_bytes"]),
        units.format_size(backup["stored_bytes"]),
    ]
    if backup["is_damaged"]:
        return row(cells, "degraded", "damaged")
    if volume_id and backup["volume_id"] != volume_id:
        return row(cells, "info", "of another volume that had this name")
    return row(cells)


def settings_of(result: JsonObject) -> JsonObject:
    """Return the result of `SettingsShow` as a table. The keys that are set come first.

    The result has no secrets. A second search for them would cut each list after its first command.
    """
    changed = []
    defaults = []
    for setting in result["settings"]:
        if setting["is_set"] or setting["pending_on"]:
            changed.append(_setting_row(setting))
        else:
            defaults.append(_setting_row(setting))
    return table(_SETTING_HEADS, changed + defaults) | {
        "changed": len(changed),
        "file": one_line(result["file"]),
    }


def _setting_row(setting: JsonObject) -> JsonObject:
    cells = [one_line(setting[key]) or "-" for key in ("key", "text", "default")]
    if nodes := setting["pending_on"]:
        return row(cells, "degraded", f"waits for a restart on {', '.join(nodes)}")
    return row(cells, "ok" if setting["is_set"] else "info")
