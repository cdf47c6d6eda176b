"""The web page asks the node that has a volume's clients."""

import pytest

from repl.api.status import read_volume
from repl.cluster.catalogue.model.entries import Catalogue, NodeEntry
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport, ReplicaReport
from repl.node.supervisor.monitoring.page_replicas import PageReplicas
from tests.cli import recorded

FORWARDING = {"route": "peer", "to": "beta", "accepts": True}


def cluster_of(*nodes, serving=None):
    """serving: for each node that reports r0, whether it serves it."""
    catalogue = Catalogue().merged([NodeEntry(name, "127.0.0.1:1") for name in nodes])
    reports = {
        node: NodeReport(replicas={"r0": ReplicaReport("r0", is_serving=is_serving)})
        for node, is_serving in (serving or {}).items()
    }
    view = ClusterView(catalogue, reports, dict.fromkeys(nodes, 0.0))
    return lambda: view


def replicas_of(own, cluster):
    return PageReplicas("alpha", lambda _name: own and read_volume(own), None, None, cluster)


@pytest.mark.parametrize(
    ("own", "nodes"),
    [
        (recorded.volume(), ["alpha"]),
        (recorded.secondary(), ["beta", "alpha"]),
        (recorded.secondary(forwarding=FORWARDING), ["alpha"]),
        (recorded.secondary(forwarding=FORWARDING, clients=0), ["beta", "alpha"]),
        (recorded.cut_off(), ["alpha"]),
        (None, []),
    ],
    ids=["primary", "secondary", "forwarding", "no clients to forward", "cut off", "no replica"],
)
def test_node_asks_its_peer_only_for_that_peers_clients(own, nodes):
    assert replicas_of(own, cluster_of("alpha", "beta")).nodes_of("r0") == nodes


@pytest.mark.parametrize("cluster", [None, cluster_of("alpha")], ids=["no cluster", "peer outside"])
def test_peer_that_takes_no_calls_is_not_asked(cluster):
    assert replicas_of(recorded.secondary(), cluster).nodes_of("r0") == ["alpha"]


def test_volume_in_the_files_of_other_nodes_is_found_by_their_reports():
    cluster = cluster_of("alpha", "beta", "gamma", serving={"beta": False, "gamma": True})
    assert replicas_of(None, cluster).nodes_of("r0") == ["gamma", "beta"]
