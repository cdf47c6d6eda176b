"""The commands on the cluster's catalogue. Any node takes them, and each is safe to repeat."""

from __future__ import annotations

from typing import Annotated, Final

from repl.api.declaration import Command, Process

_SUPERVISOR: Final = Process.SUPERVISOR
_OF_VOLUME: Final = "done waiting changed entry notes"
_Node = Annotated[str, "the node's name"]
_Settings = Annotated[str, "lines of KEY=VALUE, KEY+=VALUE or KEY-=VALUE"]
_ONLY_COPY: Final = "true to continue even if that removes the only copy of a snapshot"
DryRun = Annotated[bool, "true to change nothing, and return `dry_run` and `preview` instead"]


class OrderCommand(Command):
    """The arguments that all changes of the catalogue share."""

    wait_s: Annotated[int, "whole seconds to wait for the effect"] = 30
    only_wait: Annotated[bool, "true to wait for an earlier request, and change nothing"] = False


class VolumeOrder(OrderCommand):
    """A change of one volume's entry."""

    name: Annotated[str, "the volume's name"] = ""
    id: Annotated[str, "its `id` in the listing, so that no other volume of that name will do"] = ""


class NodeOrder(OrderCommand):
    """A change of one node's entry."""

    node: _Node = ""


class DiskOrder(NodeOrder):
    """A change of one disk of a node."""

    path: Annotated[str, "the disk's directory"] = ""


class ClusterList(
    Command,
    verb="list",
    route="GET /v1/cluster",
    result="node stale nodes volumes deleted deletions voters default_replicas findings messages",
    runs_in=_SUPERVISOR,
):
    """Describe all nodes and volumes. The result is a [ClusterStatus](#clusterstatus)."""


class OwnedList(
    Command,
    verb="owned",
    route="GET /v1/cluster/owned",
    result="node stale volumes",
    runs_in=_SUPERVISOR,
):
    """List the volumes that have an owner's label, with `name`, `id`, `owner` and `size_bytes`.

    Unlike `list`, it reads only the catalogue, and so stays quick with many volumes. After a grow,
    `size_bytes` follows within seconds.
    """


class FateList(
    Command, verb="fates", route="GET /v1/cluster/fates", result="volumes", runs_in=_SUPERVISOR
):
    """List the deleted, undeleted and renamed volumes that the backup stores are to know of."""


class ClusterCreate(
    VolumeOrder,
    verb="create",
    route="POST /v1/cluster/create",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
):
    """Place and create a volume. If a node cannot make its replica, nothing is left of it."""

    size_bytes: Annotated[int, "the size in bytes, or 0 for that of `source`"] = 0
    source: Annotated[str, "VOL@SNAPSHOT to copy"] = ""
    image: Annotated[str, "the path of an image; the volume then waits for `image-open`"] = ""
    nodes: Annotated[str, "one or two nodes, joined by a comma, or empty for any"] = ""
    backings: Annotated[str, "lines of NODE=DEVICE"] = ""
    filesystem: Annotated[str, "`ext4` or `xfs` to make one"] = ""
    pvc: Annotated[str, "its claim in Kubernetes, as for `replctl set --claim`"] = ""
    owner: Annotated[str, "its owner's label, as for `replctl set --owner`"] = ""
    allow_degraded: Annotated[bool, "true to start on one replica if no two nodes are ready"] = (
        False
    )
    settings: _Settings = ""


class ImageOpen(
    VolumeOrder,
    verb="image-open",
    route="POST /v1/cluster/image-open",
    result="node ticket export",
    runs_in=_SUPERVISOR,
    timeout_s=240,
):
    """Begin a restore onto a volume that waits for an image. The caller writes to `export`."""


class ImageFinish(
    VolumeOrder,
    verb="image-finish",
    route="POST /v1/cluster/image-finish",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
    timeout_s=700,
):
    """End that restore once all its writes are acknowledged, and admit clients."""

    node: Annotated[str, "`node` from the result of `image-open`"] = ""
    ticket: Annotated[int, "`ticket` from that result"] = 0
    allow_degraded: Annotated[bool, "true not to wait for a third replica's node"] = False


class ImageAbandon(
    VolumeOrder,
    verb="image-abandon",
    route="POST /v1/cluster/image-abandon",
    result="done waiting changed",
    runs_in=_SUPERVISOR,
):
    """Erase a volume that still waits for its image. All its nodes must confirm that."""


class ClusterSet(
    VolumeOrder, verb="set", route="POST /v1/cluster/set", result=_OF_VOLUME, runs_in=_SUPERVISOR
):
    """Change a volume's settings while it runs."""

    settings: _Settings = ""
    confirm: Annotated[bool, "true to continue even if that deletes snapshots"] = False
    pvc: Annotated[str | None, "its new claim in Kubernetes, or empty for none"] = None
    owner: Annotated[str | None, "its new owner's label, or empty for none"] = None
    settings_from: Annotated[str, "for `restore --all`: the backup that has these settings"] = ""
    dry_run: DryRun = False


class ClusterMove(
    VolumeOrder, verb="move", route="POST /v1/cluster/move", result=_OF_VOLUME, runs_in=_SUPERVISOR
):
    """Move a replica to another node, or rebuild a dead node's."""

    leaving: Annotated[str, "the node that the replica moves away from"] = ""
    to: Annotated[str, "the node that gets one, or empty for any"] = ""
    backing: Annotated[str, "a device on that node, or empty for a file"] = ""
    disk: Annotated[str, "a disk of that node, which may then be the one that leaves"] = ""
    cancel: Annotated[bool, "true to end the running move instead"] = False
    confirm: Annotated[bool, _ONLY_COPY] = False
    dry_run: DryRun = False


class ClusterImport(
    VolumeOrder,
    verb="import",
    route="POST /v1/cluster/import",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
):
    """Take a volume from the nodes' files into the catalogue."""


class ClusterDelete(
    VolumeOrder,
    verb="delete",
    route="POST /v1/cluster/delete",
    result="done waiting changed id notes",
    runs_in=_SUPERVISOR,
    needs_caller=True,
):
    """Stop a volume's services, and move it into the wastebasket with its snapshots.

    With `purge` or `former_on`, `id` can be a `copy_id`, and only that copy is erased.
    """

    former_on: Annotated[str, "a node, to erase only the former replica that it keeps"] = ""
    purge: Annotated[bool, "true to erase it at once, also if it is deleted already"] = False
    is_live: Annotated[
        bool, "true to let `purge` with an `id` erase a volume that is not deleted"
    ] = False
    here: Annotated[bool, "true if this node does the work, and not the volume's primary"] = False
    dry_run: DryRun = False
    despite_use: Annotated[bool, "true if a dry run is to describe a volume that is in use"] = False


class ClusterUndelete(
    VolumeOrder,
    verb="undelete",
    route="POST /v1/cluster/undelete",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
):
    """Make a new volume of a replica in the wastebasket. `id` is its `copy_id`, or its volume's."""

    new_name: Annotated[str, "the new volume's name, or empty for the old one"] = ""
    node: Annotated[str, "the node whose replica is used, or empty for the best"] = ""
    lose_data: Annotated[bool, "true to accept a replica that may lack writes"] = False


class ClusterRename(
    VolumeOrder,
    verb="rename",
    route="POST /v1/cluster/rename",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
    needs_caller=True,
):
    """Give a volume that is not in use another name. Its snapshots and backups stay with it."""

    new_name: Annotated[str, "its new name"] = ""
    here: Annotated[bool, "true if this node does the work, and not the volume's primary"] = False


class KeptInventory(Command, verb="kept-inventory", route="", result="found", runs_in=_SUPERVISOR):
    """Describe the replicas with one name in this node's wastebasket, with their lineages."""

    name: Annotated[str, "the name that their volumes had"] = ""


class ClusterRestoreBegin(
    VolumeOrder,
    verb="cluster-restore-begin",
    route="POST /v1/cluster/restore-begin",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
    timeout_s=60,
):
    """Give a lost volume new replicas, which admit no client until a backup is restored here."""

    backup: Annotated[str, "the backup's id"] = ""
    store: Annotated[str, "its store, for the advice after an interruption"] = ""
    size_bytes: Annotated[int, "its size in bytes"] = 0
    dry_run: DryRun = False


class ClusterRestoreFinish(
    VolumeOrder,
    verb="cluster-restore-finish",
    route="POST /v1/cluster/restore-finish",
    result=_OF_VOLUME,
    runs_in=_SUPERVISOR,
):
    """Admit clients and start the services, if this node's replica holds the restored backup."""

    backup: Annotated[str, "the backup's id"] = ""


class ReportHere(Command, verb="report-here", route="", result="report", runs_in=_SUPERVISOR):
    """Look at this node's disks, wastebasket and replica of a volume, and report on them."""

    name: Annotated[str, "the volume's name"] = ""


class KeptReserve(Command, verb="kept-reserve", route="", result="kept", runs_in=_SUPERVISOR):
    """Check that a replica in this node's wastebasket opens, and keep it for an undelete."""

    kept_id: Annotated[int, "the replica's id"] = 0


class KeptErase(
    Command, verb="kept-erase", route="", result="count", runs_in=_SUPERVISOR, timeout_s=100
):
    """Erase what this node's wastebasket has of a volume."""

    entry_id: Annotated[int, "the volume's id"] = 0
    kept_id: Annotated[int, "the id of the one replica to erase, or 0 for all"] = 0


class TryAgain(Command, verb="try-again", route="", result="", runs_in=_SUPERVISOR):
    """Repeat the blocked work on some volumes, because an operator has repeated an order."""

    volumes: Annotated[str, "lines with their names"] = ""


class MakeRoom(
    Command, verb="make-room", route="POST /v1/cluster/make-room", result="", runs_in=_SUPERVISOR
):
    """Free space by erasing replicas in the wastebasket. Workers call it before they run out."""

    path: Annotated[str, "a path on the filesystem that needs free space"] = ""
    free_bytes: Annotated[int, "how much is to be free there"] = 0
    volume: Annotated[str, "the volume that needs it, for the event"] = ""


class NodeDrain(
    NodeOrder,
    verb="node-drain",
    route="POST /v1/cluster/node-drain",
    result="done waiting changed notes",
    runs_in=_SUPERVISOR,
):
    """Move a node's primaries away, and place no replica on it."""

    replicas: Annotated[bool, "true to move its replicas away too"] = False
    confirm: Annotated[bool, _ONLY_COPY] = False
    dry_run: DryRun = False


class NodeResume(
    NodeOrder,
    verb="node-resume",
    route="POST /v1/cluster/node-resume",
    result="done waiting changed notes",
    runs_in=_SUPERVISOR,
):
    """Use a drained or removed node again."""


class NodeRemove(
    NodeOrder,
    verb="node-remove",
    route="POST /v1/cluster/node-remove",
    result="done waiting changed notes",
    runs_in=_SUPERVISOR,
):
    """Remove a node that is empty or down. The replicas of one that is down are rebuilt at once."""

    dry_run: DryRun = False


class DiskDrain(
    DiskOrder,
    verb="disk-drain",
    route="POST /v1/cluster/disk-drain",
    result="done waiting changed notes",
    runs_in=_SUPERVISOR,
):
    """Move all replicas off a disk, and place no replica on it."""

    in_place: Annotated[
        bool, "true to build them on the node's other disks, without redundancy meanwhile"
    ] = False
    confirm: Annotated[bool, _ONLY_COPY] = False
    dry_run: DryRun = False


class DiskResume(
    DiskOrder,
    verb="disk-resume",
    route="POST /v1/cluster/disk-resume",
    result="done waiting changed",
    runs_in=_SUPERVISOR,
):
    """Use a drained disk again."""


class DiskMark(
    DiskOrder,
    verb="disk-mark",
    route="POST /v1/cluster/disk-mark",
    result="done waiting changed",
    runs_in=_SUPERVISOR,
):
    """Declare the filesystem at a directory of `[cluster] backings` to be that node's disk."""


class DiskRelease(
    Command,
    verb="disk-release",
    route="POST /v1/cluster/disk-release",
    result="released_bytes",
    runs_in=_SUPERVISOR,
):
    """Free the reserve of an over-committed disk. It needs no etcd."""

    node: _Node = ""
    path: Annotated[str, "the disk's directory"] = ""


class MarkHere(Command, verb="mark-here", route="", result="changed", runs_in=_SUPERVISOR):
    """Write the mark of one of this node's disks, unless it has it."""

    path: Annotated[str, "the disk's directory"] = ""
