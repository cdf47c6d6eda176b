"""Which node gets a new replica.

The node with the most free space wins. A volume's replicas never all share a zone, and three go
into three zones if possible. `beside` is the node whose zone a new replica must avoid, or "".
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from repl.cluster.catalogue import keys
from repl.cluster.catalogue.entries import NodeState, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.reports import ClusterView, DiskReport
from repl.cluster.catalogue.wastebasket import file_suffix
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
    if not is_device and view.room_bytes(node) < volume.size_bytes:
        return _lack_of_room(view, node, view.best_disk(node))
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


def _lack_of_room(view: ClusterView, node: str, disk: DiskReport) -> str:
    if disk.trouble is not None:
        return f"{disk.trouble.why} ({disk.trouble.advice})"
    if not view.takes_replicas(node, disk):
        return f"its disk {disk.path} is {'drained' if disk.state == disk_marks.OK else disk.state}"
    return f"it has free space for {units.format_size(view.room_on(node, disk))} in {disk.path}"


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
    if view.room_on(node, disk) < volume.size_bytes:
        what, why = (
            f"{node} cannot take a replica of {volume.name}.",
            _lack_of_room(view, node, disk),
        )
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
        disk.path: view.free_bytes(node, disk) + volume.size_bytes * (disk.path == replica.folder)
        for disk in view.disks_of(node)
        if view.takes_replicas(node, disk) and (disk.path != replica.folder or is_gone)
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
        most_bytes = volume.size_bytes + max(0, view.free_bytes(replica.node, disk))
        if size_bytes > most_bytes:
            raise Refused(
                f"Cannot grow {volume.name} to {units.format_size(size_bytes)}.",
                f"{replica.node} has only enough free space for it to grow to "
                f"{units.format_size(most_bytes)}",
                Advice(
                    Step(f"free some space on {replica.node}", node=replica.node),
                    Step("or", f"replctl move {volume.name} --from {replica.node}"),
                ),
                code="NO_PLACE",
            )


def stranded_by(view: ClusterView, volume: VolumeEntry, leaving: str) -> Refused | None:
    """Return the refusal to take a replica from a node that forwards its clients' requests."""
    replica = volume.replica_on(leaving)
    report = replica and view.report_of(volume.name, replica)
    if not (report and report.user and volume.settings.get("export") == "any"):
        return None
    return Refused(
        f"Cannot move {volume.name} from {leaving}.",
        f"it is in use there, and {report.user}",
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
    view: ClusterView, name: str, node: str, device: str, random_id: RandomId, disk: str = ""
) -> PlacedReplica:
    """Return a replica on a device, or else in a file whose name no earlier replica has had.

    Without `disk`, the file lies on the disk with the most room.
    """
    replica_id = random_id()
    file = os.path.join(disk or view.best_disk(node).path, name + file_suffix(replica_id))
    return PlacedReplica(node, replica_id, device or file, is_device=bool(device))
