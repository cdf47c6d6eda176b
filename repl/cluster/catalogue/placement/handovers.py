"""Which change of roles a primary owes to a move or a drain.

A node that is to leave or to stop gives up the primary role. With three replicas it also becomes
the follower, so that the two others remain a pair in sync.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from repl.cluster.catalogue.model.entries import NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.cluster.catalogue.placement import rebuilding, third_replica


@dataclass(frozen=True, slots=True)
class Switch:
    """The primary hands its role to this node."""

    to: str


@dataclass(frozen=True, slots=True)
class Exchange:
    """The follower takes the place of this secondary."""

    secondary: str


Handover = Switch | Exchange


class _Standing(enum.IntEnum):
    """How well a node suits a role. The higher one gets it."""

    LEAVING = 0
    DRAINED = 1
    ACTIVE = 2


def due(
    view: ClusterView, volume: VolumeEntry | None, node: str, report: ReplicaReport
) -> Handover | None:
    """Return what `node` is to do if it is primary. `volume` is None for one of the files."""
    if not report.peer:
        return None
    if volume is not None and volume.has_three:
        return _among_three(view, volume, node, report)
    if rebuilding.should_give_way(view, volume, node, report.peer):
        return Switch(report.peer)
    return None


def would_stay(view: ClusterView, volume: VolumeEntry, node: str) -> bool:
    """Return whether `node` could become the primary without owing a change of roles."""
    is_changing = volume.move or volume.relocation or volume.creation or volume.is_shrinking
    return view.state_of(node) is NodeState.ACTIVE and not is_changing


def _among_three(
    view: ClusterView, volume: VolumeEntry, node: str, report: ReplicaReport
) -> Handover | None:
    if volume.creation is not None:
        return None
    leaving = _leaving(view, volume, report)
    if leaving and third_replica.is_copying_snapshots(view, volume, leaving):
        leaving = ""  # no node can copy a snapshot from a follower

    def standing(each: str) -> _Standing:
        if each == leaving:
            return _Standing.LEAVING
        return _Standing.ACTIVE if view.state_of(each) is NodeState.ACTIVE else _Standing.DRAINED

    secondary = report.peer
    has_follower = bool(report.three.follower) and report.three.follower in report.three.in_sync
    # A newcomer or an excluded replica may be about to be retired.
    may_exchange = has_follower and report.three.follower in volume.nodes_without(volume.excluded)
    if may_exchange and standing(report.three.follower) > standing(secondary):
        # The switch that has made this node primary lasts until its services run.
        return None if report.use.services == "starting" else Exchange(secondary)
    if standing(secondary) > standing(node):
        return Switch(secondary)
    return None


def _leaving(view: ClusterView, volume: VolumeEntry, report: ReplicaReport) -> str:
    """Return the node whose replica is to go, or ""."""
    if (move := volume.move or volume.relocation) is not None:
        return "" if move.is_cancelled else move.leaving
    if volume.is_shrinking and report.is_serving:
        node = third_replica.surplus(view, volume, report)
        # The choice may change while another replica is away, and so may what a new primary knows.
        return node if third_replica.may_leave(volume, node, report) else ""
    return ""
