"""The words for the nodes' disks in `replctl list`."""

from __future__ import annotations

from typing import Final

from repl.api.schema import ClusterStatus, ListedDisk
from repl.messages import units

HEADS: Final = ("NODE", "DISK", "STATE", "ROOM", "REPLICAS")


def _known(cluster: ClusterStatus) -> list[tuple[str, ListedDisk]]:
    nodes = (each for each in cluster["nodes"] if each["up"])
    return [(node["name"], disk) for node in nodes for disk in node.get("disks", ())]


def rows(cluster: ClusterStatus) -> list[tuple[str, ...]]:
    """Return the cells under `HEADS`; none while the nodes' rows say it all."""
    disks = _known(cluster)
    is_plain = all(disk["state"] == "ok" and not disk["drained"] for _node, disk in disks)
    if is_plain and len(disks) == len({node for node, _disk in disks}):
        return []
    return [
        (
            node,
            disk["path"],
            disk["state"] + ", drained" * disk["drained"],
            units.format_size(disk["room_bytes"]),
            str(disk["replicas"]),
        )
        for node, disk in disks
    ]


def needy(cluster: ClusterStatus) -> list[ListedDisk]:
    """Return the disks that need attention."""
    return [disk for _node, disk in _known(cluster) if disk["why"]]
