"""The words for the nodes' disks in `replctl list`."""

from __future__ import annotations

from typing import Final

from repl.api.schema import ClusterStatus, ListedDisk
from repl.health import usage_view
from repl.health.finding import CRITICAL, DEGRADED, Findings, from_problem
from repl.messages import units

HEADS: Final = ("NODE", "DISK", "STATE", "PROMISED", "FREE", "AVAILABLE", "REPLICAS")


def _known(cluster: ClusterStatus) -> list[tuple[str, ListedDisk]]:
    nodes = (each for each in cluster["nodes"] if each["up"])
    return [(node["name"], disk) for node in nodes for disk in node.get("disks", ())]


def _is_plain(disk: ListedDisk) -> bool:
    return disk["state"] == "ok" and not disk["drained"] and not is_thin(disk)


def is_thin(disk: ListedDisk) -> bool:
    """Return whether a disk may promise more than it holds, or has done so."""
    return disk.get("overcommit", 1) > 1 or bool(disk.get("reserve_bytes") or disk.get("warning"))


def _promised(disk: ListedDisk) -> str:
    promised = usage_view.size_cell(disk.get("promised_bytes"))
    if not (is_thin(disk) and disk.get("capacity_bytes")):
        return promised
    return f"{promised} ({disk['promised_bytes'] / disk['capacity_bytes']:.0%})"


def rows(cluster: ClusterStatus) -> list[tuple[str, ...]]:
    """Return the cells under `HEADS`; none while the nodes' rows say it all."""
    disks = _known(cluster)
    is_plain = all(_is_plain(disk) for _node, disk in disks)
    if is_plain and len(disks) == len({node for node, _disk in disks}):
        return []
    return [
        (
            node,
            disk["path"],
            disk["state"] + ", drained" * disk["drained"],
            _promised(disk),
            usage_view.size_cell(disk.get("free_bytes")),
            units.format_size(disk["room_bytes"]),
            str(disk["replicas"]),
        )
        for node, disk in disks
    ]


def needy(cluster: ClusterStatus) -> list[ListedDisk]:
    """Return the disks that need attention."""
    return [disk for _node, disk in _known(cluster) if disk["why"]]


def warnings_of(disk: ListedDisk) -> Findings:
    """Yield the finding about an over-committed disk, if it has one."""
    if warning := disk.get("warning"):
        level = CRITICAL if warning["code"] == "DISK_NEARLY_FULL" else DEGRADED
        yield from_problem(level, "overcommit", warning)
