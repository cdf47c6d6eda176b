"""Usage seldom causes a report, and the listing never turns an unknown figure into zero."""

import json
from dataclasses import replace

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.cluster.catalogue.model import encoding, usage
from repl.cluster.catalogue.model.reports import NodeReport, Usage
from repl.cluster.catalogue.views import overview
from repl.health import cluster_view, usage_view
from tests.cluster.catalogue.three import GIB, Cluster
from tests.support.replica_reports import report_with

MIB = 1 << 20


def used(backing_bytes, snapshots_bytes=0):
    return Usage(backing_bytes + snapshots_bytes, backing_bytes, snapshots_bytes, 0, 0, False)


def report(found):
    return NodeReport(replicas={"db": report_with("db", usage=found)})


def test_usage_alone_does_not_make_a_report_differ():
    assert report(used(GIB)) == report(used(2 * GIB))


def test_usage_survives_the_encoding():
    decoded = encoding.decode(NodeReport, encoding.encode(report(used(GIB, MIB))))
    assert decoded.replicas["db"].space.usage == used(GIB, MIB)


def test_the_report_of_an_older_release_has_unknown_usage():
    text = json.dumps({"format": 1, "replicas": {"db": {"name": "db"}}})
    assert encoding.decode(NodeReport, text).replicas["db"].space.usage is None


@pytest.mark.parametrize(
    ("old", "new", "paused_s", "is_due"),
    [
        pytest.param(used(GIB), used(2 * GIB), 29, False, id="large, too soon"),
        pytest.param(used(GIB), used(2 * GIB), 30, True, id="large"),
        pytest.param(used(GIB), used(0), 30, True, id="trimmed"),
        pytest.param(used(GIB), used(0, GIB), 30, True, id="moved into a snapshot"),
        pytest.param(used(GIB), used(GIB + 9 * MIB), 599, False, id="a small share"),
        pytest.param(used(4096), used(65536), 599, False, id="a few bytes"),
        pytest.param(used(GIB), used(GIB + 4096), 600, True, id="small, at last"),
        pytest.param(used(GIB), used(GIB), 86400, False, id="unchanged"),
    ],
)
def test_a_change_is_published_the_sooner_the_larger_it_is(old, new, paused_s, is_due):
    assert usage.is_change_due(report(old), report(new), paused_s) == is_due


def test_a_figure_that_comes_or_goes_is_news():
    assert usage.has_become_known_or_unknown(report(None), report(used(0)))
    assert usage.has_become_known_or_unknown(report(used(0)), report(None))
    assert not usage.has_become_known_or_unknown(report(used(0)), report(used(GIB)))


@pytest.fixture
def cluster():
    """`db` is on a, b and c. Node c reports no usage, and node d has no replica."""
    cluster = Cluster().create("abc")
    cluster.change_replica("a", usage=used(5 * MIB))
    cluster.change_replica("b", usage=used(5 * MIB, 2 * MIB))
    return cluster


def listing(cluster):
    return conform(ClusterStatus, overview.of_cluster(cluster.view))


def volume_cells(cluster):
    cells = cluster_view.volume_row(cluster, cluster["volumes"][0])
    row = dict(zip(cluster_view.VOLUME_HEADS, cells, strict=True))
    return row["USED"], row["SNAPSHOTS"]


def test_each_replica_has_a_row_with_its_own_usage(cluster):
    rows = usage_view.rows(listing(cluster)["volumes"])
    assert [row[2:4] for row in rows] == [("a", "5 MiB"), ("b", "7 MiB"), ("c", "unknown")]


def test_a_volume_shows_its_largest_replica(cluster):
    assert volume_cells(listing(cluster)) == ("7 MiB", "2 MiB")


def test_a_node_has_a_sum_only_if_all_its_replicas_are_known(cluster):
    assert [node["used_bytes"] for node in listing(cluster)["nodes"]] == [5 * MIB, 7 * MIB, None, 0]


def test_the_last_figures_of_a_node_that_is_down_are_not_shown(cluster):
    cluster.kill("a")
    cluster.kill("b")
    found = listing(cluster)
    assert found["volumes"][0]["usage"] == {"a": None, "b": None, "c": None}
    assert found["nodes"][0]["used_bytes"] is None
    assert volume_cells(found) == ("unknown", "unknown")


def test_a_volume_in_the_files_has_its_usage(cluster):
    replica = replace(cluster.replica("a"), name="own", replica_id=0)
    cluster.change_report("d", replicas={"own": replica})
    (volume,) = (each for each in listing(cluster)["volumes"] if each["name"] == "own")
    assert volume["usage"]["d"]["total_bytes"] == 5 * MIB


def test_the_listing_of_an_older_daemon_shows_every_replica_as_unknown(cluster):
    (volume,) = listing(cluster)["volumes"]
    del volume["usage"]
    assert [row[3] for row in usage_view.rows([volume])] == ["unknown"] * 3


def test_the_largest_volume_is_first_and_an_unknown_one_last():
    totals = {"a": None, "b": {"total_bytes": 0}, "c": {"total_bytes": 9}}
    volumes = [{"name": name, "usage": {"alpha": each}} for name, each in totals.items()]
    assert [each["name"] for each in usage_view.largest_first(volumes)] == ["c", "b", "a"]
