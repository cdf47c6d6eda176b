"""Which machine, disk or voter a volume lacks, and whether anything else is wrong with it.

`repl.health.folding` needs these facts to tell an outage once, and not again for each volume.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.config import disk_marks

Reports = Mapping[str, ReplicaReport | None]
Lack = dict[str, str]

_BROKEN_DISKS: Final = (
    disk_marks.UNMARKED,
    disk_marks.FOREIGN,
    disk_marks.READ_ONLY,
    disk_marks.FAILED,
)


def summary(
    view: ClusterView, entry: VolumeEntry | None, reports: Reports, primaries: list[str]
) -> dict[str, Any]:
    """Return the fields `lacks`, `is_due_to_lacks` and `other_problem` of a listed volume.

    `entry` is None for a volume in files. Without exactly one primary, nothing is explained.
    """
    nothing: dict[str, Any] = {"lacks": [], "is_due_to_lacks": False, "other_problem": None}
    own = reports.get(primaries[0]) if len(primaries) == 1 else None
    if own is None or (entry is not None and entry.creation is not None):
        return nothing
    if own.health.level == "ok":
        silent = _silent_nodes(view, reports)
        lacks = [_lack("report", node) for node in silent]
        return nothing | {"lacks": lacks, "is_due_to_lacks": bool(lacks)}
    if not view.is_confirmed(primaries[0]):
        return nothing

    reasons = [_why_missing(view, entry, node, reports.get(node)) for node in own.health.missing]
    lacks = [each for each in reasons if each is not None]
    is_explained = own.health.is_due_to_absence and len(lacks) == len(reasons)
    if own.health.lacks_voter and not own.health.missing:
        lacks = [_lack("voter", "")]
    gone = {each["node"] for each in lacks}
    working = {node: each for node, each in reports.items() if each and node not in gone}
    has_trouble = any(_has_own_trouble(view, each, reports) for each in working.values())
    if not lacks or not is_explained or has_trouble:
        return nothing | {"lacks": lacks}
    return {"lacks": lacks, "is_due_to_lacks": True, "other_problem": _other_problem(working)}


def _lack(kind: str, node: str, path: str = "") -> Lack:
    return {"kind": kind, "node": node, "path": path}


def _silent_nodes(view: ClusterView, reports: Reports) -> list[str]:
    """Return the nodes without a current report, if all the others say that all is well."""
    silent = [node for node in reports if not view.is_confirmed(node)]
    for node, report in reports.items():
        is_well = (
            node in silent if report is None else report.health.level == "ok" and not report.trouble
        )
        if not is_well:
            return []
    return silent


def _why_missing(
    view: ClusterView, entry: VolumeEntry | None, node: str, report: ReplicaReport | None
) -> Lack | None:
    """Return the outage that keeps the replica on `node` from being in sync, if there is one."""
    if not view.is_confirmed(node):
        return _lack("replica", node)
    replica = entry.replica_on(node) if entry is not None else None
    if replica is None or report is None or not report.is_unusable:
        return None
    disk = view.disk_at(node, replica.folder)
    if disk is None or disk.state not in _BROKEN_DISKS:
        return None
    return _lack("disk", node, disk.path)


def _has_own_trouble(view: ClusterView, report: ReplicaReport, reports: Reports) -> bool:
    if report.trouble is None:
        return False
    # That a replica cannot be rebuilt is no news if no other node is running.
    spare = [node for node in view.catalogue.nodes if node not in reports and view.is_up(node)]
    return report.trouble.code != "NO_PLACE" or bool(spare)


def _other_problem(reports: Mapping[str, ReplicaReport]) -> dict[str, Any] | None:
    """Return a finding of a working replica that the outage does not explain."""
    for node, report in sorted(reports.items(), key=lambda pair: not pair[1].is_serving):
        problem = report.health.other_problem
        if report.health.level != "ok" and not report.health.is_due_to_absence:
            problem = Trouble("", report.health.sentence, report.health.advice)
        if problem is not None:
            return {
                "code": problem.code,
                "why": problem.why if report.is_serving else f"on {node}: {problem.why}",
                **problem.advice.on(node).to_json(),
            }
    return None
