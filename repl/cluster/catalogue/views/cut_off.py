"""How the overview shows a node that has lost etcd's network, and answers on another."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from repl.cluster.catalogue.model.reports import ClusterView
from repl.messages.steps import Advice, Step


def amend(overview: dict[str, Any], view: ClusterView, answering: Mapping[str, str]) -> None:
    """Change a result of `overview.of_cluster`. `answering` has a working address by node.

    Such a node still counts as down for placement, because it cannot follow the catalogue.
    """
    cut_off = {node for node in answering if not view.is_up(node)}
    for node in overview["nodes"]:
        if node["name"] in cut_off:
            node["answers_at"] = answering[node["name"]]
    for volume in overview["volumes"]:
        name = volume["name"]
        if (three := volume["replicas"]) and cut_off.intersection(three["in_sync"]):
            # That node cannot confirm what the primary reports.
            volume["in_sync"] = len(three["in_sync"]) >= three["wanted"]
        for node in filter(view.is_confirmed, volume["nodes"] if not volume["primary"] else ()):
            report = view.reports[node].replicas.get(name)
            is_served = report and report.is_peer_primary and report.is_in_sync
            if (
                report
                and is_served
                and report.peer in cut_off
                and report.health.level != "critical"
            ):
                volume["level"] = "degraded"
                volume["why"] = f"its primary {report.peer} does not report, but {node} is in sync"
                volume |= Advice(Step(command=f"replctl status {name}", node=report.peer)).to_json()
