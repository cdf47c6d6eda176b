"""What a request would destroy of a volume with three replicas."""

from dataclasses import replace

from repl.cluster.catalogue.requests import answers, consequences
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.requests.consequences import ChangeSettings, Delete, MoveReplica, Seen
from repl.cluster.catalogue.requests.preview import describe
from tests.cluster.catalogue.test_consequences import listing, lost, snapshot
from tests.cluster.catalogue.three import Cluster


def seen_with(holders, **damaged):
    """Return the answers if these nodes hold the snapshot `old`."""
    listings = {node: listing() for node in "abc"}
    for node in holders:
        listings[node] = listing(snapshot("old", holders, damaged=damaged.get(node, False)))
    return Seen(listings, dict.fromkeys("abc", ""))


def move_from(node):
    cluster = Cluster().create("abc")
    return MoveReplica(cluster.view, cluster.volume, node, is_in_place=False)


def shrink(cluster):
    new = replace(cluster.volume, is_shrinking=True)
    return ChangeSettings(cluster.volume, new, shrink=consequences.shrink_in(cluster.view, new))


def test_a_deletion_names_all_three_replicas_and_the_snapshots_on_them():
    cluster = Cluster().create("abc")
    preview = consequences.of(Delete(cluster.view, cluster.volume, False), seen_with("abc"))
    assert [each.node for each in preview.replicas] == ["a", "b", "c"]
    assert "db@old on a, b and c" in describe(preview)


def test_a_move_loses_a_snapshot_that_only_the_leaving_node_has():
    assert lost(consequences.of(move_from("c"), seen_with("c"))) == [("old", ("c",), ())]


def test_a_move_loses_no_snapshot_that_either_staying_node_has():
    assert lost(consequences.of(move_from("c"), seen_with("bc"))) == []


def test_a_damaged_copy_on_each_staying_node_does_not_count():
    assert lost(consequences.of(move_from("c"), seen_with("abc", a=True, b=True)))


def test_a_change_to_two_replicas_names_the_follower_and_its_only_copies():
    preview = consequences.of(shrink(Cluster().create("abc")), seen_with("c"))
    assert [each.node for each in preview.replicas] == ["c"]
    assert lost(preview) == [("old", ("c",), ())]


def test_a_change_to_two_replicas_names_a_dead_replica_before_the_follower():
    cluster = Cluster().create("abc")
    cluster.run("ac")
    cluster.kill("b")
    assert [each.node for each in consequences.of(shrink(cluster), Seen()).replicas] == ["b"]


def test_a_replica_is_not_built_anew_in_place_while_another_is_out_of_sync():
    cluster = Cluster().create("abc")
    cluster.run("ac")
    others = {"a": Answer(cluster.replica("a")), "b": None}
    assert not answers.stays_redundant(cluster.volume, "c", others)
    assert answers.stays_redundant(cluster.volume, "b", others)
