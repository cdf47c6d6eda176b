"""The primary's last check for the only copy of a snapshot, before it excludes a replica."""

from dataclasses import replace
from itertools import product

import pytest

from repl.cluster.catalogue.model.reports import DOWN_AFTER_S
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import exclusion
from repl.cluster.catalogue.requests.consequences import Seen
from tests.cluster.catalogue.test_consequences import listing, snapshot
from tests.cluster.catalogue.test_third_replica import move, set_replicas
from tests.cluster.catalogue.three import Cluster
from tests.support.replica_reports import changed_report

ANSWERED = dict.fromkeys("abc", "")


@pytest.fixture(params=["move", "shrink"])
def cluster(request):
    """A cluster whose follower, c, is about to leave."""
    cluster = Cluster().create("abc")
    if request.param == "move":
        move(cluster, "c", "d")
    else:
        set_replicas(cluster, 2)
    cluster.run("abc")
    return cluster


def removal_in(cluster, report=None, **changes):
    old = replace(cluster.volume, **changes)
    new = replace(old, excluded="c")
    return exclusion.to_check(cluster.view, old, new, report or cluster.replica("a"))


def primary_of(report, away_s=0.0):
    return Primary("a", report, (1,), Stall(), False, 1800, absences={"c": Stall(away_s, away_s)})


def seen_with(copies):
    """Return the answers of nodes whose copies of one snapshot are good, bad or absent."""
    holders = [node for node, copy in copies.items() if copy != "absent"]
    listings = {
        node: listing(snapshot("monday", holders, damaged=copy == "bad"))
        for node, copy in copies.items()
    }
    return Seen(listings, ANSWERED)


@pytest.mark.parametrize(("a", "b"), list(product(["good", "bad", "absent"], repeat=2)))
def test_a_good_copy_leaves_exactly_when_another_stays(cluster, a, b):
    seen = seen_with({"a": a, "b": b, "c": "good"})
    trouble = exclusion.why_waits(removal_in(cluster), seen, primary_of(cluster.replica("a")))
    assert (trouble is None) == ("good" in (a, b))


@pytest.mark.parametrize("confirmed", ["monday", "another"])
def test_a_confirmation_covers_only_its_own_snapshot(cluster, confirmed):
    removal = removal_in(cluster, expendable_snapshots=(snapshot(confirmed)["id"],))
    seen = seen_with({"a": "absent", "b": "absent", "c": "good"})
    trouble = exclusion.why_waits(removal, seen, primary_of(cluster.replica("a")))
    assert (trouble is None) == (confirmed == "monday")


@pytest.mark.parametrize(
    ("in_sync", "has_answered", "away_s", "leaves"),
    [
        ("abc", True, 0.0, False),
        ("abc", False, 0.0, False),
        ("ab", True, 1.0, False),
        ("ab", True, DOWN_AFTER_S, True),
        ("ab", False, 1.0, True),
    ],
)
def test_a_replica_without_a_list_leaves_only_if_it_hangs(
    cluster, in_sync, has_answered, away_s, leaves
):
    report = changed_report(cluster.replica("a"), in_sync=tuple(in_sync))
    seen = Seen({"a": listing(), "b": listing(), "c": None}, {"c": "" if has_answered else None})
    trouble = exclusion.why_waits(removal_in(cluster, report), seen, primary_of(report, away_s))
    assert (trouble is None) == leaves


def test_a_confirmation_ends_with_a_change_that_is_taken_back():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.write(replace(cluster.volume, expendable_snapshots=("1",)))
    set_replicas(cluster, 3)
    assert not cluster.volume.expendable_snapshots


def test_a_rebuild_is_not_checked():
    cluster = Cluster().create("abc")
    move(cluster, "c", "d")
    cluster.run("abc")
    assert removal_in(cluster, move=replace(cluster.volume.move, is_replacement=True)) is None
