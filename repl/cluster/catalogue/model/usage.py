"""The replicas' usage in the nodes' reports: when it is worth a write to etcd, and its listing.

Usage changes with nearly every write of a client, so it takes no part in the comparison of two
reports. A report that is written for another reason carries the current figures along.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from repl.cluster.catalogue.model.reports import ClusterView, NodeReport, ReplicaReport, Usage

#: A change is large if it exceeds both this share of the replica's usage and this size.
LARGE_SHARE: Final = 0.02
LARGE_BYTES: Final = 1 << 20
#: The least time between two reports that are written for a large change, and for any change.
LARGE_PAUSE_S: Final = 30.0
SMALL_PAUSE_S: Final = 600.0


def has_become_known_or_unknown(published: NodeReport, current: NodeReport) -> bool:
    """Return whether only one of two reports has the usage of some replica."""
    return _known(published).keys() != _known(current).keys()


def is_change_due(published: NodeReport, current: NodeReport, paused_s: float) -> bool:
    """Return whether changed figures justify a new report, `paused_s` after they last did."""
    if paused_s < LARGE_PAUSE_S:
        return False
    old = _known(published)
    new = _known(current)
    if paused_s >= SMALL_PAUSE_S:
        return old != new
    return any(_is_large(old[name], new[name]) for name in old.keys() & new.keys())


def _known(report: NodeReport) -> dict[str, Usage]:
    return {name: each.space.usage for name, each in report.replicas.items() if each.space.usage}


def _is_large(old: Usage, new: Usage) -> bool:
    changed_bytes = (
        abs(new.backing_bytes - old.backing_bytes)
        + abs(new.snapshots_bytes - old.snapshots_bytes)
        + abs(new.undo_bytes - old.undo_bytes)
    )
    return changed_bytes > max(LARGE_BYTES, LARGE_SHARE * old.total_bytes)


def by_node(reports: Mapping[str, ReplicaReport | None]) -> dict[str, dict[str, Any] | None]:
    """Return `usage` of a listed volume. A node without a current report has None."""
    return {
        node: asdict(report.space.usage) if report and report.space.usage else None
        for node, report in reports.items()
    }


def of_node(view: ClusterView, node: str) -> int | None:
    """Return what all replicas of a node take, or None if that is unknown for any of them."""
    if not view.is_up(node):
        return None
    report = view.reports[node]
    known = _known(report)
    if len(known) < len(report.replicas):
        return None
    return sum(each.total_bytes for each in known.values())
