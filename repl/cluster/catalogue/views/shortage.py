"""The warning about an over-committed disk that fills up: what grows there, and the ways out."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    FREE_SHARE_MIN,
    REBUILD_FREE_SHARE_MIN,
    ClusterView,
    DiskReport,
    is_preallocated,
)
from repl.cluster.catalogue.placement import placement
from repl.messages import units
from repl.messages.steps import Advice, Step

FILLING: Final = "DISK_FILLING"
NEARLY_FULL: Final = "DISK_NEARLY_FULL"
_NAMED_MAX: Final = 3
#: A trim is advised only if it could free this share of the filesystem.
_TRIM_SHARE_MIN: Final = 0.01


@dataclass(frozen=True, slots=True)
class Load:
    """What one replica does to its disk."""

    #: The blocks that no other file has, and so all that a move or a trim can free.
    own_bytes: int
    #: By how much those have grown within `span_s`.
    grown_bytes: int = 0
    span_s: float = 0.0
    #: A write has found no space.
    is_full: bool = False


def warning_of(
    view: ClusterView, node: str, disk: DiskReport, loads: Mapping[str, Load]
) -> Trouble | None:
    """Return the warning about a disk, if it needs one. `loads` is by volume."""
    if not disk.is_thin:
        return None
    files = view.files_on(node, disk)
    volumes = [v for v, r in files if not v.is_deleted and r in v.placed and v.name in loads]
    volumes.sort(key=lambda v: (-loads[v.name].grown_bytes, -loads[v.name].own_bytes, v.name))
    is_full = any(loads[each.name].is_full for each in volumes)
    if not (is_full or (_has_little_free(disk) and view.is_overcommitted(node, disk))):
        return None
    promised = units.format_size(view.commitment_of(node, disk).promised_bytes)
    free = f"has {units.format_size(disk.free_bytes)} of {units.format_size(disk.total_bytes)} free"
    why = (
        f"the over-committed disk {disk.path} on {node} {'is full' if is_full else free}, "
        f"with {promised} promised{_growers([(each.name, loads[each.name]) for each in volumes])}"
    )
    advice = Advice(
        *_release(node, disk, is_full=is_full),
        *_move(view, node, [each for each in volumes if loads[each.name].own_bytes]),
        *_trim(view, disk, volumes, loads),
        Step(f"to add space, enlarge the filesystem of {disk.path} on {node}", node=node),
    )
    is_critical = is_full or disk.free_bytes < REBUILD_FREE_SHARE_MIN * disk.total_bytes
    return Trouble(NEARLY_FULL if is_critical else FILLING, why, advice)


def _growers(loads: list[tuple[str, Load]]) -> str:
    named = loads[:_NAMED_MAX]
    if growing := [(name, load) for name, load in named if load.grown_bytes]:
        span = units.describe_duration(max(load.span_s for _name, load in growing))
        sizes = (f"{name} by {units.format_size(load.grown_bytes)}" for name, load in growing)
        return f". Grown most in the last {span}: {', '.join(sizes)}"
    sizes = (f"{name} with {units.format_size(load.own_bytes)}" for name, load in named)
    return f". Nothing has grown lately. The largest: {', '.join(sizes)}" if named else ""


def _release(node: str, disk: DiskReport, *, is_full: bool) -> Iterator[Step]:
    if is_full and disk.reserve_bytes:
        yield Step(
            f"let the writes continue for {units.format_size(disk.reserve_bytes)}, and meanwhile "
            "shut down what keeps writing",
            f"replctl disk release {node} {shlex.quote(disk.path)}",
        )


def _move(view: ClusterView, node: str, volumes: list[VolumeEntry]) -> Iterator[Step]:
    """Yield the move of one of the first volumes that another node can take.

    A volume moves one replica at a time, so nodes that are short together advise different ones.
    """
    movable = (each for each in volumes if _is_movable(view, each, node))
    chosen = None
    for index, chosen in enumerate(movable):
        if index >= sum(each < node and _is_short(view, each) for each in chosen.nodes):
            break
    if chosen is not None:
        words = "to free space, move a replica"
        if _has_local_users(view, chosen, node):
            words = (
                f"to free space, disconnect what uses {chosen.name} on {node}, which then has to "
                "use another node, and move that replica"
            )
        yield Step(words, f"replctl move {chosen.name} --from {node}")


def _has_local_users(view: ClusterView, volume: VolumeEntry, node: str) -> bool:
    """Return whether a client or a device would keep the node from giving up the primary role."""
    report = view.serving_reports(volume).get(node)
    # A holder's device follows the primary.
    return report is not None and bool(report.use.user) and not report.use.holder


def _is_movable(view: ClusterView, volume: VolumeEntry, node: str) -> bool:
    is_busy = volume.move or volume.relocation or volume.creation or volume.revival
    if is_busy or _would_wait(view, volume, node) or placement.stranded_by(view, volume, node):
        return False
    return bool(placement.candidates_beside(view, volume, volume.nodes_without(node)))


def _would_wait(view: ClusterView, volume: VolumeEntry, node: str) -> bool:
    """Return whether a move from the node would wait for a replica that stays.

    It would free nothing meanwhile, and keep that replica's own node from moving the volume.
    """
    reports = {each.node: view.report_of(volume.name, each) for each in volume.replicas}
    own = reports.pop(node, None)
    if own is not None and own.is_serving and not own.is_in_sync:
        return True
    return any(each is None or each.is_unusable or each.space.is_full for each in reports.values())


def _is_short(view: ClusterView, node: str) -> bool:
    return any(_has_little_free(each) for each in view.disks_of(node) if each.is_thin)


def _has_little_free(disk: DiskReport) -> bool:
    return disk.free_bytes < FREE_SHARE_MIN * disk.total_bytes


def _trim(
    view: ClusterView, disk: DiskReport, volumes: list[VolumeEntry], loads: Mapping[str, Load]
) -> Iterator[Step]:
    """Yield the trim of the largest volume whose snapshots survive that on each of its nodes.

    Only one is named, because the snapshots of several may share their free space.
    """
    for volume in sorted(volumes, key=lambda each: -loads[each.name].own_bytes):
        own_bytes = loads[volume.name].own_bytes
        if own_bytes < _TRIM_SHARE_MIN * disk.total_bytes or is_preallocated(volume):
            continue
        reports = (view.report_of(volume.name, each) for each in volume.placed)
        if all(each is not None and each.space.can_keep_trimmed for each in reports):
            most = units.format_size(own_bytes)
            yield Step(f"to free up to {most}, delete files in {volume.name} and run fstrim there")
            return
