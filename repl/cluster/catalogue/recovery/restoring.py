"""The entries that restore a lost volume from a backup.

The volume keeps its entry, and so its name, settings and claim. It is created anew on one replica,
with a new volume id. As in any creation, it admits no client and runs no service until the end.
`recovery.require_lost` decides whether that may begin.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from repl.cluster.catalogue.model.entries import (
    BACKUP_SOURCE,
    Creation,
    NodeState,
    PlacedReplica,
    Retired,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import degraded, placement
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.recovery import survivors
from repl.cluster.catalogue.recovery.survivors import Condition
from repl.messages.errors import Refused
from repl.messages.steps import Step


@dataclass(frozen=True, slots=True)
class Restore:
    """The request to restore a backup onto a lost volume."""

    #: The node that writes the data.
    node: str
    #: The store, as the arguments of `replctl backup` name it.
    store: str
    backup_id: str
    size_bytes: int
    now_s: int


def begin(
    view: ClusterView, volume: VolumeEntry, request: Restore, random_id: RandomId
) -> VolumeEntry:
    """Return the entry of a volume that waits for the backup's data. Raises Refused."""
    node = request.node
    volume = replace(volume, size_bytes=max(volume.size_bytes, request.size_bytes))
    _require_able(view, volume, node)
    creation = Creation(
        began_s=request.now_s,
        source=BACKUP_SOURCE + request.backup_id,
        is_guarded=True,
        maker_id=view.reports[node].state_id,
        store=request.store,
    )
    if can_continue(view, volume):
        return replace(volume, creation=creation)
    nodes = [node]
    while len(nodes) < volume.wanted_replicas:
        nodes.append(_further_node(view, volume, nodes))
    replicas = tuple(_replica_on(view, volume, each, random_id) for each in nodes)
    reused = {each.id for each in replicas}
    former = [Retired(each) for each in volume.placed if each.id not in reused]
    settings = {k: v for k, v in volume.settings.items() if k != "prefer" or v in nodes}
    return replace(
        volume,
        replicas=replicas,
        # No replica of the lost data can join the new id, and its backups begin a new fork.
        volume_id=random_id(),
        former_volume_ids=(*volume.former_volume_ids, volume.volume_id),
        creation=creation,
        lacks_second=True,
        settings=settings,
        retired=(*volume.retired, *former),
        move=None,
        relocation=None,
        revival=None,
        is_shrinking=False,
        excluded="",
        setbacks=(),
    )


def finish(volume: VolumeEntry, backup_id: str, volume_id: int) -> VolumeEntry:
    """Return the entry that admits clients. Raises Refused.

    The replica with `volume_id` has shown that it holds this backup.
    """
    is_meant = volume.restored_backup in ("", backup_id) and volume.volume_id == volume_id
    if not is_meant:
        raise Refused(
            f"The restore of backup {backup_id} onto {volume.name} has not finished.",
            "another restore has taken its place",
            f"replctl list {volume.name}",
            code="RESTORE_INTERRUPTED",
        )
    return replace(volume, creation=None) if volume.restored_backup else volume


def can_continue(view: ClusterView, volume: VolumeEntry) -> bool:
    """Return whether a restore has begun, and its node still has the replica that it writes."""
    first = volume.replicas[0]
    if not (volume.restored_backup and view.is_up(first.node)):
        return False
    report = view.report_of(volume.name, first)
    is_broken = report is not None and report.is_unusable
    return not is_broken and degraded.is_maker(
        volume, first.node, view.reports[first.node].state_id
    )


def able_nodes(view: ClusterView, volume: VolumeEntry) -> list[str]:
    """Return the nodes on which a restore can run. The volume's own come first."""
    if can_continue(view, volume):
        return [volume.nodes[0]]
    nodes = _by_preference(view, volume, "")
    too_old = view.older_than_0_5 if volume.standby is None else view.lacking_standbys
    return [node for node in nodes if not too_old([node])]


def no_place(view: ClusterView, volume: VolumeEntry) -> Refused:
    """Return the error that says why no node can take the restored volume."""
    return placement.no_place(*_without_replicas(view, volume), "")


def _require_able(view: ClusterView, volume: VolumeEntry, node: str) -> None:
    able = able_nodes(view, volume)
    if node in able:
        return
    if not able:
        raise no_place(view, volume)
    why = f"its restore has begun on {able[0]}"
    if not can_continue(view, volume):
        why = _obstacle(view, volume, node, "")
    what = f"{volume.name} cannot be restored on {node}."
    raise Refused(
        what, why, Step(f"repeat the command on {able[0]}", node=able[0]), code="NO_PLACE"
    )


def _without_replicas(view: ClusterView, volume: VolumeEntry) -> tuple[ClusterView, VolumeEntry]:
    """Return the cluster and the entry as if the lost replicas took no node and no space."""
    bare = replace(volume, replicas=(), move=None, relocation=None, retired=())
    # It is placed as a blank volume. Its full size may never have fitted an over-committed disk.
    bare = replace(bare, creation=Creation())
    catalogue = replace(view.catalogue, volumes={**view.catalogue.volumes, bare.id: bare})
    return replace(view, catalogue=catalogue), bare


def _blank_device(view: ClusterView, volume: VolumeEntry, node: str) -> PlacedReplica | None:
    """Return the node's replica if it is a blank device, which the volume then uses again."""
    for each in survivors.of_volume(view, volume):
        if each.node == node and each.replica.is_device and each.condition is Condition.BLANK:
            return replace(each.replica, is_imported=False)
    return None


def _obstacle(view: ClusterView, volume: VolumeEntry, node: str, beside: str) -> str:
    is_device = _blank_device(view, volume, node) is not None
    return placement.obstacle(*_without_replicas(view, volume), node, beside, is_device=is_device)


def _by_preference(view: ClusterView, volume: VolumeEntry, beside: str) -> list[str]:
    own = [node for node in volume.nodes if not _obstacle(view, volume, node, beside)]
    others = placement.candidates(*_without_replicas(view, volume), beside)
    return list(dict.fromkeys([*own, *others]))


def _further_node(view: ClusterView, volume: VolumeEntry, chosen: list[str]) -> str:
    """Return the next replica's node. If none is fit, the primary rebuilds that one later."""
    for node in _by_preference(view, volume, placement.beside_of(view, chosen)):
        if node not in chosen:
            return node
    former = [node for node in volume.nodes if node not in chosen]
    return min(former, key=lambda node: view.state_of(node) is NodeState.REMOVED)


def _replica_on(
    view: ClusterView, volume: VolumeEntry, node: str, random_id: RandomId
) -> PlacedReplica:
    if (device := _blank_device(view, volume, node)) is not None:
        return device
    freed, bare = _without_replicas(view, volume)
    old = volume.replica_on(node)
    # A node that has never reported to this etcd has no known disk.
    disk = (old.folder or "/") if old is not None and node not in view.reports else ""
    return placement.new_replica(freed, bare, node, "", random_id, disk)
