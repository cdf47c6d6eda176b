"""Where a copy of a snapshot is placed, how long its request holds, and what stalls it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from repl.cluster.catalogue.model.entries import (
    CREATION_VALID_S,
    Catalogue,
    NodeState,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import SEEDS_LEVEL, ClusterView
from repl.cluster.catalogue.placement import placement
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step

#: A node that builds a seed renews the request when it has reached this age.
RENEW_AFTER_S: Final = 60


def may_be_local(view: ClusterView) -> bool:
    """Return whether every node knows seeds. An older one would wait for ever beside a seed."""
    nodes = (node for node in view.catalogue.nodes if view.state_of(node) is not NodeState.REMOVED)
    reports = map(view.reports.get, nodes)
    return all(each is not None and each.feature_level >= SEEDS_LEVEL for each in reports)


def with_source_nodes(
    view: ClusterView,
    volume: VolumeEntry,
    wanted: Sequence[str],
    holders: Sequence[str],
    count: int,
) -> list[str]:
    """Add nodes that have the snapshot and can take a replica, up to `count` nodes in all."""
    nodes = list(wanted)
    for _ in range(count - len(wanted)):
        able = placement.candidates_beside(view, volume, nodes)
        holder = next((node for node in able if node in holders), None)
        if holder is None:
            break
        nodes.append(holder)
    return nodes


def no_place_at_source(view: ClusterView, volume: VolumeEntry, holders: Sequence[str]) -> Refused:
    """Return the error that says why no node that has the snapshot can take a replica."""
    lines = [f"one replica must be on {' or '.join(holders)}, where {volume.source} is"]
    known = (node for node in holders if node in view.catalogue.nodes)
    lines += [f"{node}: {placement.obstacle(view, volume, node, '')}" for node in known]
    steps = [Step("correct that on one of them. To see the nodes", "replctl list")]
    origin = view.catalogue.named(volume.source_name)
    leaving = holders[0]
    if origin and placement.candidates_beside(view, origin, origin.nodes_without(leaving)):
        move = f"replctl move {origin.name} --from {leaving}"
        steps.append(Step("or first move the source to another node", move))
    what = f"Cannot create {volume.name}."
    return Refused(what, "\n".join(lines), Advice(*steps), code="NO_PLACE")


def made_from(view: ClusterView, origin: VolumeEntry, node: str) -> str:
    """Return the name of an unfinished copy that needs the node's replica of `origin`, or ""."""
    for each in view.catalogue.live:
        is_copying = each.creation is not None and bool(each.creation.source_id)
        if is_copying and each.source_name == origin.name and each.nodes[0] == node:
            return each.name
    return ""


def require_source_here(catalogue: Catalogue, volume: VolumeEntry, node: str) -> None:
    """Raise Refused if the source has left the node that is to copy it. No wait changes that."""
    origin = catalogue.named(volume.source_name)
    if origin is None or origin.replica_on(node) is None:
        why = f"{node} no longer has a replica of {volume.source_name}"
        what = f"{volume.source} is not copied."
        raise Refused(what, why, _start_again(volume.name), code="SNAPSHOT_FAILED")


def _start_again(name: str) -> Advice:
    delete = Step("delete the unfinished copy", f"replctl delete {name} --confirm {name}")
    return Advice(delete, "then make it again")


def stalled_by(view: ClusterView, volume: VolumeEntry) -> tuple[str, Trouble] | None:
    """Return the node whose failed replica keeps a copy from being finished, with that trouble.

    No replica is rebuilt during a creation, and a command waits for a copy without a limit.
    """
    creation = volume.creation
    if creation is None or not creation.source_id:
        return None
    reports = [view.report_of(volume.name, each) for each in volume.replicas]
    first = reports[0]
    needed = len(reports)
    if volume.lacks_second:
        needed = 1
    elif creation.may_lack_third or not volume.has_three:
        needed = 1 if first is not None and first.is_whole else 2
    for node, report in zip(volume.nodes[:needed], reports, strict=False):
        if report is not None and report.has_failed:
            why = f"the copy of {volume.source} cannot be finished: its disk on {node} has failed"
            return node, Trouble("DISK_UNUSABLE", why, _start_again(volume.name), is_final=True)
    return None


def renewed(view: ClusterView, volume: VolumeEntry, now_s: int) -> VolumeEntry | None:
    """Return the entry with a new time for its creation, if that is due.

    A request that has expired stays so. Only an operator knows that it is still meant.
    """
    current = view.catalogue.current(volume)
    if current.is_deleted or current.creation is None:
        return None
    if not RENEW_AFTER_S <= now_s - current.creation.began_s < CREATION_VALID_S:
        return None
    return replace(current, creation=replace(current.creation, began_s=now_s))
