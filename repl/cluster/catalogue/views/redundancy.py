"""Which of a volume's three replicas are in sync, by the nodes' reports, and what is changing."""

from __future__ import annotations

from typing import Any

from repl.cluster.catalogue.model.entries import PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport

Reports = dict[str, ReplicaReport | None]


def replicas_in_use(entry: VolumeEntry, primaries: list[str]) -> tuple[PlacedReplica, ...]:
    """Return the replicas that are to be in sync now.

    Once the others no longer replicate with a leaving node, its newcomer counts in its place.
    """
    if not entry.excluded or entry.excluded in primaries:
        return entry.replicas
    return tuple(each for each in entry.placed if each.node != entry.excluded)


def change_of(entry: VolumeEntry) -> dict[str, Any] | None:
    """Return how the nodes of three replicas are changing, as a `ReplicaChange`; else None."""
    if not entry.has_three:
        return None
    if move := entry.move or entry.relocation:
        return {"kind": "replacing", "leaving": move.leaving, "to": move.newcomer.node}
    if entry.is_shrinking:
        return {"kind": "shrinking", "leaving": entry.excluded, "to": ""}
    if entry.is_growing:
        return {"kind": "growing", "leaving": "", "to": entry.nodes[-1]}
    return None


def summary(
    view: ClusterView, entry: VolumeEntry, reports: Reports, primary: str | None
) -> dict[str, Any]:
    """Return the fields of a listed volume that have other rules with three replicas."""
    report = reports[primary] if primary and view.is_confirmed(primary) else None
    nodes = _in_sync(primary, report) if primary and report else []
    is_agreed = all(each is not None and each.is_in_sync for each in reports.values())
    pair = (primary, report.peer) if primary and report else ()
    return {
        "nodes": list(entry.nodes),
        "in_sync": is_agreed and len(nodes) >= entry.wanted_replicas,
        "is_redundant": bool(pair) and all(_is_sound(view, each, reports) for each in pair),
        "replicas": {
            "wanted": entry.wanted_replicas,
            "in_sync": nodes,
            "follower": report.three.follower if report else "",
            "change": change_of(entry),
        },
    }


def _in_sync(primary: str, report: ReplicaReport) -> list[str]:
    if report.three.in_sync:
        return list(report.three.in_sync)
    # The primary still runs the pair that the volume was.
    return [primary, report.peer] if report.is_in_sync else [primary]


def _is_sound(view: ClusterView, node: str, reports: Reports) -> bool:
    report = reports.get(node)
    if report is None or not view.is_confirmed(node):
        return False
    return report.is_in_sync and not report.has_damage
