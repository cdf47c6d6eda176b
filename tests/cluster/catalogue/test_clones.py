"""Where a clone is placed, and how long its request holds."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import CREATION_VALID_S, Creation
from repl.cluster.catalogue.model.reports import SEEDS_LEVEL, DiskReport, ReplicaReport, Usage
from repl.cluster.catalogue.placement import clones, rebuilding
from repl.cluster.catalogue.requests import effects, orders
from repl.cluster.catalogue.views import overview
from repl.messages.errors import Refused
from tests.cluster.catalogue.three import GIB, Cluster
from tests.support.replica_reports import report_with

SIZE_BYTES = 40 * GIB
BEGAN_S = 1000


def disk(path, number, capacity_gib, **fields):
    size_bytes = capacity_gib * GIB
    sizes = {"capacity_bytes": size_bytes, "total_bytes": size_bytes, "free_bytes": size_bytes}
    return DiskReport(path, filesystem=number, **{"can_share": True, **sizes, **fields})


def with_template(*disks, snapshots_gib=0, zones="", nodes="ab", settings=()):
    """Return a cluster whose full volume `db` lies on the first disk of some nodes."""
    cluster = Cluster(zones=zones)
    for node in "abcd":
        cluster.change_report(node, disks=(disk(disks[0].path, 1, 100),))
    changes = (*settings, f"replicas={len(nodes)}")
    order = orders.NewVolume("db", SIZE_BYTES, Creation(), changes, nodes=list(nodes))
    template = replace(orders.create(cluster.view, order, "", cluster.random_id), creation=None)
    cluster.write(template)
    usage = Usage(SIZE_BYTES, SIZE_BYTES, snapshots_gib * GIB, 0, 0, False)
    for replica in template.replicas:
        report = report_with("db", replica.id, is_whole=True, usage=usage)
        cluster.change_report(replica.node, disks=disks, replicas={"db": report})
    return cluster


def clone(cluster, name="new", *changes, asked="d", nodes=()):
    creation = Creation(began_s=BEGAN_S, source="db@then", source_id="1")
    holders = cluster.volume.nodes
    order = orders.NewVolume(name, SIZE_BYTES, creation, changes, nodes, source_nodes=holders)
    return orders.create(cluster.view, order, asked, cluster.random_id)


def thin(free_gib, **fields):
    return disk("/srv", 1, 100, overcommit=10, is_thin=True, free_bytes=free_gib * GIB, **fields)


def test_it_goes_to_the_nodes_of_its_source_although_others_have_more_space():
    assert clone(with_template(disk("/srv", 1, 100))).nodes == ("a", "b")


def test_the_node_that_is_asked_becomes_its_primary_if_it_has_the_source():
    assert clone(with_template(disk("/srv", 1, 100)), asked="b").nodes == ("b", "a")


def test_a_node_that_is_named_comes_before_the_second_of_the_source():
    assert clone(with_template(disk("/srv", 1, 100)), nodes=["c"]).nodes == ("a", "c")


def test_a_node_of_the_source_without_the_space_is_passed_over():
    cluster = with_template(disk("/srv", 1, 100))
    cluster.change_report("b", disks=(disk("/srv", 1, 50),))
    assert clone(cluster).nodes == ("a", "c")


def test_a_pair_from_three_replicas_spans_two_zones():
    cluster = with_template(disk("/srv", 1, 100), zones="xxyz", nodes="abc")
    assert clone(cluster, asked="a").nodes == ("a", "c")


@pytest.mark.parametrize(("can_share", "folder"), [(True, "/srv"), (False, "/large")])
def test_it_goes_to_the_disk_of_its_source_only_to_share_blocks(can_share, folder):
    cluster = with_template(disk("/srv", 1, 100, can_share=can_share), disk("/large", 2, 900))
    assert {each.folder for each in clone(cluster).replicas} == {folder}


def test_ten_unfinished_clones_that_share_blocks_need_no_free_space():
    cluster = with_template(thin(25))
    for number in range(10):
        cluster.write(clone(cluster, f"guest{number}", nodes=["a", "b"]))
    assert len(cluster.catalogue.live) == 11


@pytest.mark.parametrize(
    ("cluster", "changes"),
    [
        (with_template(thin(25, can_share=False)), ()),
        (with_template(thin(25)), ("preallocate=true",)),
        (with_template(thin(25), settings=("preallocate=true",)), ()),
        (with_template(thin(25), snapshots_gib=10), ()),
    ],
    ids=["no reflinks", "preallocated", "preallocated source", "changed since the snapshot"],
)
def test_a_clone_that_needs_blocks_of_its_own_needs_the_free_space(cluster, changes):
    with pytest.raises(Refused, match="cannot take a replica"):
        clone(cluster, "new", *changes, nodes=["a", "b"])


def test_a_refusal_says_why_no_node_of_the_source_can_take_it():
    with pytest.raises(Refused) as refusal:
        clone(with_template(thin(5)))
    assert "a: its over-committed disk /srv has 5 GiB free" in refusal.value.why


@pytest.mark.parametrize("others_gib", [1, 100])
def test_a_refusal_advises_to_move_the_source_only_if_another_node_can_take_that(others_gib):
    cluster = with_template(thin(5))
    for node in "cd":
        cluster.change_report(node, disks=(disk("/srv", 1, others_gib),))
    with pytest.raises(Refused) as refusal:
        clone(cluster)
    assert ("replctl move db --from a" in str(refusal.value.advice)) == (others_gib == 100)


@pytest.mark.parametrize(("level", "is_local"), [(SEEDS_LEVEL, True), (SEEDS_LEVEL - 1, False)])
def test_it_is_local_only_once_every_node_knows_seeds(level, is_local):
    cluster = with_template(disk("/srv", 1, 100))
    cluster.change_report("b", feature_level=level)
    assert clone(cluster).creation.is_local == is_local


@pytest.mark.parametrize(
    ("age_s", "is_renewed"),
    [(clones.RENEW_AFTER_S - 1, False), (clones.RENEW_AFTER_S, True), (CREATION_VALID_S, False)],
    ids=["young", "due", "expired"],
)
def test_a_request_is_renewed_only_while_it_holds(age_s, is_renewed):
    cluster = with_template(disk("/srv", 1, 100))
    cluster.write(entry := clone(cluster))
    assert bool(clones.renewed(cluster.view, entry, BEGAN_S + age_s)) == is_renewed


def with_failure(failed, *changes, is_whole):
    """Return a cluster with the unfinished clone `new`, whose replica on one node has failed."""
    cluster = with_template(disk("/srv", 1, 100))
    cluster.write(clone(cluster, "new", *changes))
    entry = cluster.catalogue.named("new")
    for replica in entry.replicas:
        report = ReplicaReport("new", replica.id, entry.counter, is_whole=is_whole)
        report = replace(report, has_failed=replica.node == failed)
        cluster.change_report(replica.node, replicas={"new": report})
    return cluster.view, entry


@pytest.mark.parametrize(
    ("failed", "changes", "is_whole", "is_stuck"),
    [
        ("a", (), False, True),
        ("b", (), False, True),
        ("a", (), True, True),
        ("b", (), True, False),
        ("c", ("replicas=3",), True, True),
    ],
)
def test_no_command_waits_for_a_failed_replica_that_it_needs(failed, changes, is_whole, is_stuck):
    (lag,) = effects.of_creation(*with_failure(failed, *changes, is_whole=is_whole))
    assert bool(lag.trouble and lag.trouble.is_final) == is_stuck


def test_the_listing_advises_to_delete_a_clone_that_cannot_be_finished():
    assert "replctl delete new" in overview.of_volume(*with_failure("a", is_whole=False))["next"]


def served_template():
    """Return a cluster in which `a` serves `db`, and `b` is in sync."""
    cluster = with_template(disk("/srv", 1, 100))
    cluster.run("ab")
    return cluster


def moved(cluster, leaving):
    return orders.move(cluster.view, cluster.volume, leaving, "", "", cluster.random_id)


def test_the_source_is_not_moved_from_the_node_that_makes_the_copy():
    cluster = served_template()
    cluster.write(clone(cluster, asked="b"))
    with pytest.raises(Refused) as refusal:
        moved(cluster, "b")
    assert refusal.value.code == "VOLUME_BUSY"


def test_the_source_may_move_from_another_node():
    cluster = served_template()
    cluster.write(clone(cluster, asked="a"))
    assert moved(cluster, "b").move


def test_the_source_may_be_rebuilt_if_the_node_that_makes_the_copy_is_dead():
    cluster = served_template()
    cluster.write(clone(cluster, asked="b"))
    cluster.run("a")
    cluster.kill("b")
    assert moved(cluster, "b").move


@pytest.mark.parametrize(("is_rebuild", "begins"), [(False, False), (True, True)])
def test_a_drain_waits_for_the_copy_and_a_rebuild_does_not(is_rebuild, begins):
    cluster = served_template()
    cluster.write(clone(cluster, asked="b"))
    arguments = (cluster.view, cluster.volume, "b", cluster.random_id)
    assert bool(rebuilding.begin_move(*arguments, is_replacement=is_rebuild)) == begins


@pytest.mark.parametrize(
    ("nodes", "first"), [((), "a"), (("b", "a"), "a"), (("b", "d"), "b")], ids=str
)
def test_a_node_that_the_source_is_leaving_makes_the_copy_only_if_no_other_can(nodes, first):
    cluster = served_template()
    cluster.write(moved(cluster, "b"))
    assert clone(cluster, asked="b", nodes=nodes).nodes[0] == first
