"""Which node gets a new replica.

The node with the most free space wins. A volume's replicas never all share a zone, and three go
into three zones if possible. `beside` is the node whose zone a new replica must avoid, or "".

A replica's size must fit into what a disk may promise. On an over-committed disk, enough must also
stay really free after the data that the replica brings.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import NodeState, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    FREE_SHARE_MIN,
    REBUILD_FREE_SHARE_MIN,
    ClusterView,
    DiskReport,
    is_preallocated,
)
from repl.cluster.catalogue.model.wastebasket import file_suffix
from repl.config import disk_marks
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused
from repl.messages.steps import Advice, Step

RandomId = Callable[[], int]
#: An error names the obstacles of no more nodes than this.
_NAMED_MAX = 8


def require_node(view: ClusterView, node: str) -> None:
    """Raise NoSuchThing unless the catalogue has the node."""
    if node not in view.catalogue.nodes:
        known = [n for n in sorted(view.catalogue.nodes) if view.state_of(n) != NodeState.REMOVED]
        why = f"its nodes are: {', '.join(known)}"
        raise NoSuchThing(
            f"The cluster has no node {node}.", why, "replctl list", code="NO_SUCH_NODE"
        )


def obstacle(
    view: ClusterView, volume: VolumeEntry, node: str, beside: str, *, is_device: bool = False
) -> str:
    """Return why a node cannot take a new replica whose peer is on `beside`; "" if it can."""
    if node == beside or volume.replica_on(node) is not None:
        return "it has a replica already"
    if (state := view.state_of(node)) is not NodeState.ACTIVE:
        return "it is removed" if state is NodeState.REMOVED else "it is drained"
    if not view.is_up(node):
        return "it is down"
    return misfit(view, volume, node, beside, is_device=is_device)


def misfit(
    view: ClusterView, volume: VolumeEntry, node: str, beside: str, *, is_device: bool = False
) -> str:
    """Return the obstacle that a node's last report shows, even if it were up and active."""
    nodes = view.catalogue.nodes
    report, zone = view.reports[node], nodes[node].zone
    if zone and beside in nodes and nodes[beside].zone == zone:
        return f"it is in the zone {zone}, like {beside}"
    if any(each.replica.node == node for each in volume.retired):
        return "it still has a former replica"
    if volume.name in report.files:
        return "its files have a volume of that name"
    if (folder := volume.settings.get("snapshot_dir")) in report.missing_dirs:
        return f"it has no folder {folder}, which is the snapshot_dir"
    if not is_device and (why := disk_obstacle(view, volume, node, disk_for(view, volume, node))):
        return why
    if volume.has_three and view.lacking_three_replicas([node]):
        return "its release knows no volumes with three replicas"
    if volume.former_names and view.lacking_renames([node]):
        return "its release knows no renamed volumes"
    if (volume.mounted or volume.id in view.catalogue.leaders) and view.lacking_groups([node]):
        return "its release knows no services on several volumes"
    if view.lacking_periods([node]) and _has_expiring_backups(view, volume):
        return (
            "it runs release 0.5 or older, which may at once delete the backups that are expiring"
        )
    return next(iter(keys.refused_by(report, volume.name, volume.settings).values()), "")


def _has_expiring_backups(view: ClusterView, volume: VolumeEntry) -> bool:
    reports = (view.report_of(volume.name, each) for each in volume.replicas)
    return any(each is not None and each.has_expiring_backups for each in reports)


def disk_for(view: ClusterView, volume: VolumeEntry, node: str) -> DiskReport:
    """Return the best disk for a new replica on a node that has reported. It may not fit."""
    fitting = [d for d in view.disks_of(node) if not disk_obstacle(view, volume, node, d)]

    def rank(disk: DiskReport) -> tuple[bool, int]:
        return view.shares_blocks(volume, node, disk), view.unpromised_bytes(node, disk)

    return max(fitting, key=rank, default=view.best_disk(node))


def disk_obstacle(view: ClusterView, volume: VolumeEntry, node: str, disk: DiskReport) -> str:
    """Return why a disk cannot take a new replica of a volume; "" if it can."""
    if disk.trouble is not None:
        return f"{disk.trouble.why} ({disk.trouble.advice})"
    if not view.takes_replicas(node, disk):
        return f"its disk {disk.path} is {'drained' if disk.state == disk_marks.OK else disk.state}"
    if (largest_bytes := _largest_bytes(view, volume, node, disk)) < volume.size_bytes:
        return f"it has free space for {units.format_size(max(0, largest_bytes))} in {disk.path}"
    return _lack_of_free_space(view, volume, node, disk, None)


def _largest_bytes(view: ClusterView, volume: VolumeEntry, node: str, disk: DiskReport) -> int:
    """Return how much more a disk may promise to a volume of this kind."""
    unpromised_bytes = view.unpromised_bytes(node, disk)
    return int(unpromised_bytes / disk.overcommit) if is_preallocated(volume) else unpromised_bytes


def _lack_of_free_space(
    view: ClusterView, volume: VolumeEntry, node: str, disk: DiskReport, brought_bytes: int | None
) -> str:
    if disk.overcommit <= 1:
        return ""
    if brought_bytes is None:
        brought_bytes = view.brought_bytes(volume, node, disk)
    share = REBUILD_FREE_SHARE_MIN if _has_lost_replica(view, volume) else FREE_SHARE_MIN
    if view.has_free_space(node, disk, brought_bytes, share):
        return ""
    needed_bytes = brought_bytes + view.commitment_of(node, disk).incoming_bytes
    free = units.format_size(disk.free_bytes)
    floor = units.format_size(int(share * disk.total_bytes))
    after = f" after {units.format_size(needed_bytes)} of new data" if needed_bytes else ""
    return f"its over-committed disk {disk.path} has {free} free, and must keep {floor}{after}"


def _has_lost_replica(view: ClusterView, volume: VolumeEntry) -> bool:
    reports = (view.report_of(volume.name, each) for each in volume.replicas)
    return volume.creation is None and any(each is None or each.is_unusable for each in reports)


def require_disk(view: ClusterView, node: str, path: str) -> DiskReport:
    """Return a disk as its node has last reported it. Raises ReplError."""
    require_node(view, node)
    if node in view.reports and not view.reports[node].disks and not view.are_upgraded([node]):
        what, why = f"{node} knows only one disk.", "it runs release 0.3"
        raise Refused(what, why, f"upgrade {node}", code="PEER_TOO_OLD")
    if (disk := view.disk_at(node, path)) is None:
        why = (
            f"its disks are: {', '.join(each.path for each in view.disks_of(node)) or 'not known'}"
        )
        advice = Step("add it to [cluster] backings, then", "replctl config reload", node=node)
        raise NoSuchThing(f"{node} has no disk {path}.", why, advice, code="NO_SUCH_DISK")
    return disk


def require_room_on(view: ClusterView, volume: VolumeEntry, node: str, path: str) -> None:
    """Raise ReplError unless this disk can take a new replica."""
    disk = require_disk(view, node, path)
    if why := disk_obstacle(view, volume, node, disk):
        what = f"{node} cannot take a replica of {volume.name}."
        raise Refused(what, why, "choose another disk:  replctl list", code="NO_PLACE")


def disk_in_place(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> str:
    """Return the disk on which the replica's own node could build it anew; "" if there is none."""
    node, report = replica.node, view.report_of(volume.name, replica)
    if (
        report is None
        or not view.reports[node].disks
        or view.state_of(node) is not NodeState.ACTIVE
    ):
        return ""
    if replica.is_device or any(each.replica.node == node for each in volume.retired):
        return ""
    # Its own disk will do if that is a new one, which lacks the file.
    is_gone = report.trouble is not None and report.trouble.code == "BACKING_MISSING"
    rooms = {
        disk.path: _largest_bytes(view, volume, node, disk)
        + volume.size_bytes * (disk.path == replica.folder)
        for disk in view.disks_of(node)
        if view.takes_replicas(node, disk) and (disk.path != replica.folder or is_gone)
        if not _lack_of_free_space(view, volume, node, disk, None)
    }
    fitting = (path for path in rooms if rooms[path] >= volume.size_bytes)
    return max(fitting, key=rooms.__getitem__, default="")


def candidates(view: ClusterView, volume: VolumeEntry, beside: str) -> list[str]:
    """Return the nodes that can take a new replica, the best first."""
    failed = {each.newcomer for each in volume.setbacks if each.why}
    able = [node for node in view.catalogue.nodes if not obstacle(view, volume, node, beside)]
    return sorted(able, key=lambda node: (node in failed, -view.room_bytes(node), node))


def shares_zone(view: ClusterView, node: str, other: str) -> bool:
    """Return whether two nodes fail together. A node without a zone is one of its own."""
    entries = view.catalogue.nodes
    if node not in entries or other not in entries:
        return False
    return bool(entries[node].zone) and entries[node].zone == entries[other].zone


def beside_of(view: ClusterView, staying: Sequence[str]) -> str:
    """Return `beside` for a replica that joins those on one or two nodes."""
    spans_zones = len(staying) == 2 and not shares_zone(view, *staying)
    return "" if spans_zones else staying[0]


def candidates_beside(view: ClusterView, volume: VolumeEntry, staying: Sequence[str]) -> list[str]:
    """Return the nodes that can take a replica beside one or two others, the best first."""
    failed = {each.newcomer for each in volume.setbacks if each.why}
    able = candidates(view, volume, beside_of(view, staying))

    def rank(node: str) -> tuple[bool, bool]:
        return node in failed, any(shares_zone(view, node, each) for each in staying)

    return sorted((node for node in able if node not in staying), key=rank)


def choose_three(
    view: ClusterView, volume: VolumeEntry, wanted: Sequence[str], devices: Sequence[str]
) -> tuple[str, str, str]:
    """Return three nodes for a new volume, with those that are wanted. Raises ReplError.

    The first two become the members. They are in different zones, because a follower that is left
    alone needs an operator.
    """
    for node in wanted:
        require_able(view, volume, node, "", is_device=node in devices)
    apart = [node for node in wanted[1:] if not shares_zone(view, node, wanted[0])]
    if not apart and len(wanted) == 3:
        require_able(view, volume, wanted[1], wanted[0], is_device=wanted[1] in devices)
    pair = choose_pair(view, volume, [*wanted[:1], *apart[:1]], devices)
    for third in (*wanted, *candidates_beside(view, volume, pair)):
        if third not in pair:
            return *pair, third
    raise no_place_beside(view, volume, pair)


def choose_pair(
    view: ClusterView, volume: VolumeEntry, wanted: Sequence[str], devices: Sequence[str]
) -> tuple[str, str]:
    """Return two nodes for a new volume, beginning with those that are wanted. Raises ReplError."""
    for node, beside in zip(wanted, ("", *wanted), strict=False):
        require_able(view, volume, node, beside, is_device=node in devices)
    if len(wanted) == 2:
        return wanted[0], wanted[1]
    firsts = wanted or candidates(view, volume, "")
    for first in firsts:
        for second in candidates(view, volume, first)[:1]:
            return first, second
    raise no_place(view, volume, firsts[0] if firsts else "")


def require_able(
    view: ClusterView, volume: VolumeEntry, node: str, beside: str, *, is_device: bool
) -> None:
    """Raise ReplError unless this node can take a new replica."""
    require_node(view, node)
    if why := obstacle(view, volume, node, beside, is_device=is_device):
        what = f"{node} cannot take a replica of {volume.name}."
        raise Refused(
            what, why, "choose another node, or leave the choice:  replctl list", code="NO_PLACE"
        )


def require_room(view: ClusterView, volume: VolumeEntry, size_bytes: int) -> None:
    """Raise Refused unless each node that is up has room for its replica at a larger size."""
    for replica in volume.placed:
        if replica.is_device or not view.is_up(replica.node):
            continue
        disks = view.disks_of(replica.node)
        disk = (
            view.disk_at(replica.node, replica.folder)
            if view.reports[replica.node].disks
            else disks[0]
        )
        if disk is None or disk.trouble is not None:  # its room is not known
            continue
        node = replica.node
        what = f"Cannot grow {volume.name} to {units.format_size(size_bytes)}."
        most_bytes = volume.size_bytes + max(0, _largest_bytes(view, volume, node, disk))
        if size_bytes > most_bytes:
            most = units.format_size(most_bytes)
            why = f"{node} has only enough free space for it to grow to {most}"
            raise _no_space_on(node, volume, what, why)
        brought_bytes = size_bytes - volume.size_bytes if is_preallocated(volume) else 0
        if why := _lack_of_free_space(view, volume, node, disk, brought_bytes):
            raise _no_space_on(node, volume, what, f"{node}: {why}")


def require_preallocatable(view: ClusterView, volume: VolumeEntry) -> None:
    """Raise Refused unless each over-committed disk of a sparse volume could hold it in full."""
    what = f"Cannot preallocate {volume.name}."
    for replica in volume.placed:
        node = replica.node
        disk = view.disk_at(node, replica.folder)
        if disk is None or disk.overcommit <= 1:
            continue
        if view.unpromised_bytes(node, disk) < volume.size_bytes * (disk.overcommit - 1):
            why = f"{node} has promised too much of {disk.path} to other volumes"
            raise _no_space_on(node, volume, what, why)
        report = view.last_report_of(volume.name, replica)
        own_bytes = report.space.usage.backing_bytes if report and report.space.usage else 0
        brought_bytes = max(0, volume.size_bytes - own_bytes)
        if why := _lack_of_free_space(view, volume, node, disk, brought_bytes):
            raise _no_space_on(node, volume, what, f"{node}: {why}")


def _no_space_on(node: str, volume: VolumeEntry, what: str, why: str) -> Refused:
    advice = Advice(
        Step(f"free some space on {node}", node=node),
        Step("or", f"replctl move {volume.name} --from {node}"),
    )
    return Refused(what, why, advice, code="NO_PLACE")


def stranded_by(view: ClusterView, volume: VolumeEntry, leaving: str) -> Refused | None:
    """Return the refusal to take a replica from a node that forwards its clients' requests."""
    replica = volume.replica_on(leaving)
    report = replica and view.report_of(volume.name, replica)
    if not (report and report.use.user and volume.settings.get("export") == "any"):
        return None
    return Refused(
        f"Cannot move {volume.name} from {leaving}.",
        f"it is in use there, and {report.use.user}",
        "connect those clients to the other node",
        code="VOLUME_IN_USE",
    )


def no_place(view: ClusterView, volume: VolumeEntry, beside: str) -> Refused:
    """Return the error that says why each node cannot take a new replica."""
    return no_place_beside(view, volume, [beside] if beside else [])


def no_place_beside(view: ClusterView, volume: VolumeEntry, staying: Sequence[str]) -> Refused:
    """Like `no_place`, beside the replicas on up to two nodes."""
    beside = beside_of(view, staying) if staying else ""
    others = [node for node in sorted(view.catalogue.nodes) if node not in staying]
    lines = [f"{node}: {obstacle(view, volume, node, beside)}" for node in others[:_NAMED_MAX]]
    size = units.format_size(volume.size_bytes)
    replica = "a third replica" if len(staying) == 2 else "a replica"
    besides = f" than {' and '.join(staying)}" if len(staying) == 2 else ""
    return Refused(
        f"No {'further ' if staying else ''}node can take {replica} of {volume.name} ({size}).",
        "\n".join(lines) or f"the cluster has no other node{besides}",
        "free some space, or add a node:  replctl cluster add NODE=IP --dir DIR",
        code="NO_PLACE",
    )


def new_replica(
    view: ClusterView,
    volume: VolumeEntry,
    node: str,
    device: str,
    random_id: RandomId,
    disk: str = "",
) -> PlacedReplica:
    """Return a replica on a device, or else in a file whose name no earlier replica has had.

    Without `disk`, the file lies on the disk that `disk_for` chooses.
    """
    replica_id = random_id()
    folder = disk or disk_for(view, volume, node).path
    file = os.path.join(folder, volume.name + file_suffix(replica_id))
    return PlacedReplica(node, replica_id, device or file, is_device=bool(device))
