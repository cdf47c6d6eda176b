"""`replctl list` tells "two of three, still redundant" from "one copy left"."""

from dataclasses import replace

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.cluster.catalogue.model.entries import Move, PlacedReplica
from repl.cluster.catalogue.views import overview
from repl.health import cluster_view
from tests.cluster.catalogue.three import Cluster


def running(named, *, down="", level=None, **of_entry):
    """Return a cluster with db on a, b and c, of which `named` are in sync."""
    cluster = Cluster().create("abc")
    cluster.write(replace(cluster.volume, **of_entry))
    cluster.run(named)
    level = level or ("ok" if len(named) == cluster.volume.wanted_replicas else "degraded")
    for replica in cluster.volume.placed:
        cluster.change_replica(replica.node, level=level, sentence="so", next="this")
    for node in down:
        cluster.kill(node)
    return cluster


def listing(cluster):
    return conform(ClusterStatus, overview.of_cluster(cluster.view))


def volume_of(cluster):
    return listing(cluster)["volumes"][0]


def row_of(cluster):
    cells = cluster_view.volume_row(listing(cluster), volume_of(cluster))
    return dict(zip(cluster_view.VOLUME_HEADS, cells, strict=True))


def test_healthy_volume_names_its_follower():
    row = row_of(running("abc"))
    assert (row["HEALTH"], row["REPLICAS"], row["STATE"]) == ("ok", "a, b, c (follower)", "in sync")


@pytest.mark.parametrize("down", ["", "c"])
def test_two_of_three_is_redundant_and_not_in_sync(down):
    cluster = running("ab", down=down)
    volume = volume_of(cluster)
    assert (volume["level"], volume["in_sync"], volume["is_redundant"]) == ("degraded", False, True)
    assert row_of(cluster)["STATE"] == "2 of 3 in sync, still redundant"
    assert "still redundant: db." in cluster_view.sentence(listing(cluster))


def test_one_copy_is_not_redundant():
    cluster = running("a", down="bc")
    assert not volume_of(cluster)["is_redundant"]
    assert row_of(cluster)["STATE"] == "one copy left"
    assert "One copy left: db." in cluster_view.sentence(listing(cluster))


def test_damaged_member_is_no_redundancy():
    cluster = running("abc")
    cluster.change_replica("b", has_damage=True)
    assert not volume_of(cluster)["is_redundant"]


def test_old_report_of_the_primary_counts_no_replica():
    cluster = running("abc")
    cluster.silent_s["a"] = 7.0
    volume = volume_of(cluster)
    assert (volume["level"], volume["is_redundant"]) == ("degraded", False)
    assert row_of(cluster)["STATE"] == "not in sync"


def test_volume_is_not_ok_while_its_primary_still_runs_a_pair():
    cluster = running("ab", level="ok", is_growing=True)
    cluster.change_replica("a", in_sync=(), members=())
    row = row_of(cluster)
    assert row["HEALTH"] == "degraded"
    assert row["STATE"] == "2 of 3 in sync, still redundant, growing to three replicas with c"


def test_shrinking_volume_does_not_miss_the_node_that_leaves():
    row = row_of(running("ab", down="c", is_shrinking=True, excluded="c"))
    assert (row["HEALTH"], row["STATE"]) == ("ok", "in sync, shrinking to two replicas without c")


def test_rebuild_is_shown_with_the_two_replicas_that_stay():
    move = Move("c", PlacedReplica("d", 99, "/srv/db"), is_replacement=True)
    cluster = running("ab", down="c", move=move, excluded="c")
    cluster.change_replica("a", percent=40)
    state = "2 of 3 in sync, still redundant, rebuilding from c to d, 40 %"
    assert row_of(cluster)["STATE"] == state
    change = {"kind": "replacing", "leaving": "c", "to": "d"}
    assert volume_of(cluster)["replicas"]["change"] == change


def test_pair_has_no_object_for_three_replicas():
    assert volume_of(Cluster().create("ab"))["replicas"] is None


def test_two_primaries_are_not_counted_as_copies_of_one_volume():
    cluster = running("ab")
    cluster.change_replica("c", is_serving=True, members=("c",), in_sync=("c",))
    assert row_of(cluster)["STATE"] == "not in sync"
    assert not volume_of(cluster)["is_redundant"]
