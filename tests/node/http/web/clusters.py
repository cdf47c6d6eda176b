"""A cluster of four nodes and 200 volumes, as `GET /v1/cluster` gives it."""

from repl.cluster.catalogue.model.entries import Catalogue, NodeEntry, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport, Usage
from repl.cluster.catalogue.views import overview
from tests.node.http.web.replicas import MIB, usage
from tests.support.replica_reports import report_with

NODES = ("alpha", "beta", "gamma", "delta")
COUNT = 200
GIB = 1 << 30


def listed(down=()):
    """Return alpha's answer. The volumes go round the nodes, each with the next one as its peer."""
    entries = [NodeEntry(name, f"10.0.0.{n}:7790") for n, name in enumerate(NODES, 1)]
    reports = {name: {} for name in NODES}
    for number in range(COUNT):
        name, pair = f"vol{number:03}", (NODES[number % 4], NODES[(number + 1) % 4])
        replicas = tuple(PlacedReplica(node, number + 1, f"/srv/repl/{name}.img") for node in pair)
        entries.append(VolumeEntry(number + 1, name, GIB, replicas, {}))
        up = [node for node in pair if node not in down]
        lost = ", ".join(node for node in pair if node in down)
        for node in up:
            reports[node][name] = report_with(
                name,
                number + 1,
                size_bytes=GIB,
                is_serving=node == up[0],
                is_in_sync=not lost,
                level="degraded" if lost else "ok",
                sentence=f"not connected to {lost}" if lost else "",
                is_due_to_absence=bool(lost),
                missing=tuple(each for each in pair if each in down),
                usage=Usage(**usage((37 * number % 1000) * MIB, number % 7 * 20 * MIB)),
            )
    view = ClusterView(
        Catalogue().merged(entries),
        {name: NodeReport(capacity_bytes=500 * GIB, replicas=reports[name]) for name in NODES},
        {name: 60.0 * (name in down) for name in NODES},
    )
    return {"node": "alpha", "stale": ""} | overview.of_cluster(view)
