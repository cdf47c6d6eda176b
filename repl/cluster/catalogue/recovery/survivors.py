"""What is left of each replica of a volume that no node serves, by its node's report."""

from __future__ import annotations

import enum
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from repl.cluster.catalogue.model.entries import NodeState, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import UNLISTED, ClusterView, ReplicaReport
from repl.cluster.catalogue.model.wastebasket import Kept, Worth
from repl.config import disk_marks

#: The states of a disk that has this node's mark, and so is mounted.
_MOUNTED: Final = (disk_marks.OK, disk_marks.READ_ONLY)
#: The errors of a replica that an unmounted or dead disk explains.
_OF_THE_DISK: Final = ("BACKING_MISSING", "BACKING_UNREADABLE", "DISK_UNUSABLE")


class Condition(enum.Enum):
    """What is known of a replica's data. Each value completes "the replica on NODE"."""

    WHOLE = "has data"
    HALF_COPIED = "is inconsistent"
    NO_METADATA = "has a backing, but no metadata"
    STOPPED = "is stopped"
    RETURNED = "has its backing again"
    OPENING = "is not open yet"
    UNUSABLE = "cannot be used"
    NODE_DOWN = "is unknown, because that node is down"
    UNMOUNTED = "is on a disk that is not mounted"
    #: It is a device, or a file outside the node's disks. No mark tells that it is lost.
    DETACHED = "lacks its backing"
    BLANK = "is blank"
    ERASED = "is gone from its disk"
    NODE_REMOVED = "is gone with that node"

    @property
    def is_gone(self) -> bool:
        """Whether the replica is known to hold no data."""
        return self in (Condition.BLANK, Condition.ERASED, Condition.NODE_REMOVED)


@dataclass(frozen=True, slots=True)
class Survivor:
    """One replica and its condition. `report` is empty if its node gives none."""

    replica: PlacedReplica
    condition: Condition
    report: ReplicaReport
    #: Its node cannot open it while an earlier volume of that name is in use there.
    is_behind_former: bool = False

    @property
    def node(self) -> str:
        return self.replica.node


def of_volume(view: ClusterView, volume: VolumeEntry) -> list[Survivor]:
    """Return the volume's replicas and its newcomer. Of those with data, the newest is first."""
    found = []
    for replica in volume.placed:
        report = view.report_of(volume.name, replica)
        condition = _condition(view, replica, report)
        is_behind_former = view.is_behind_former(volume.name, replica)
        report = report or ReplicaReport(volume.name)
        found.append(Survivor(replica, condition, report, is_behind_former))
    return sorted(found, key=lambda each: _rank(each.report))


def is_kept_gone(view: ClusterView, node: str, kept: Kept) -> bool:
    """Return whether a former replica in a node's wastebasket is known to have no whole image."""
    if kept.worth is not Worth.MISSING:
        return kept.worth is Worth.INCOMPLETE
    disk = view.disk_at(node, os.path.dirname(kept.backing))
    return disk is not None and disk.state in _MOUNTED


def best_of(reports: Mapping[str, ReplicaReport]) -> str:
    """Return the node whose replica is the nearest to serving; "" without any report."""
    return min(reports, key=lambda node: _rank(reports[node]), default="")


def _rank(report: ReplicaReport) -> tuple[bool, bool, int, bool, bool]:
    is_unusable = report.has_failed or not report.is_whole
    is_outdated = report.takeover.promotion == "PROMOTE_OUTDATED"
    has_lost_cache = report.takeover.promotion == "PROMOTE_CACHE_LOST"
    return (
        is_unusable,
        is_outdated,
        -report.takeover.generation,
        has_lost_cache,
        not report.takeover.is_promotable,
    )


def _condition(
    view: ClusterView, replica: PlacedReplica, report: ReplicaReport | None
) -> Condition:
    if not view.is_up(replica.node):
        is_removed = view.state_of(replica.node) is NodeState.REMOVED
        return Condition.NODE_REMOVED if is_removed else Condition.NODE_DOWN
    if report is None:
        return Condition.OPENING
    if report.is_stopped:
        return Condition.STOPPED
    if report.is_closed:
        return _of_closed(view, replica, report)
    if report.has_failed or report.takeover.promotion == "PROMOTE_FOREIGN":
        return Condition.UNUSABLE
    if report.is_whole:
        return Condition.WHOLE
    if report.volume_id:
        return Condition.HALF_COPIED
    # Release 0.4 does not tell a blank replica from one that it is opening.
    if not (report.is_blank or view.older_than_0_5([replica.node])):
        return Condition.OPENING
    # A blank file on a bare mount point says nothing about the disk that belongs there.
    state = _disk_state(view, replica)
    if state is None:
        return Condition.OPENING
    return Condition.BLANK if state in (*_MOUNTED, UNLISTED) else Condition.UNMOUNTED


def _of_closed(view: ClusterView, replica: PlacedReplica, report: ReplicaReport) -> Condition:
    code = report.trouble.code if report.trouble else ""
    if code == "BACKING_UNKNOWN":
        return Condition.NO_METADATA
    if code not in _OF_THE_DISK:
        return Condition.UNUSABLE
    if report.is_backing_back:
        return Condition.RETURNED
    state = _disk_state(view, replica)
    if state is None:
        return Condition.OPENING
    if state not in (*_MOUNTED, UNLISTED):
        return Condition.UNMOUNTED
    if code != "BACKING_MISSING":
        return Condition.UNUSABLE
    return Condition.DETACHED if state == UNLISTED else Condition.ERASED


def _disk_state(view: ClusterView, replica: PlacedReplica) -> str | None:
    """Return the state of the replica's disk; None until its node has looked at that."""
    if replica.is_device or not view.are_upgraded([replica.node]):
        return UNLISTED
    disk = view.disk_at(replica.node, replica.folder)
    return None if disk is None else disk.state
