"""Where a replica fits on a disk that may promise more than it holds."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Creation,
    Move,
    NodeEntry,
    PlacedReplica,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    ClusterView,
    DiskReport,
    NodeReport,
    Usage,
)
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.recovery import restoring
from repl.cluster.catalogue.requests import orders
from repl.cluster.catalogue.views import overview
from repl.messages.errors import Refused
from tests.support.replica_reports import report_with

GIB = 1 << 30
NAMES = ("a", "b", "c")


def disk(free_gib=100, ratio=2.0, path="/srv", number=1):
    """Return a disk of 100 GiB."""
    return DiskReport(
        path,
        filesystem=number,
        capacity_bytes=100 * GIB,
        total_bytes=100 * GIB,
        free_bytes=free_gib * GIB,
        overcommit=ratio,
        is_thin=ratio > 1,
    )


def replica(name, node):
    return PlacedReplica(node, int.from_bytes((name + node).encode()), f"/srv/{name}.img")


def volume(name, size_gib, nodes="ab", **settings):
    replicas = tuple(replica(name, node) for node in nodes)
    return VolumeEntry(int.from_bytes(name.encode()), name, size_gib * GIB, replicas, settings)


def blank(size_gib, **settings):
    return replace(volume("new", size_gib, "", **settings), creation=Creation())


def usage(own_gib, shared_gib=0):
    return Usage(own_gib * GIB, own_gib * GIB, 0, 0, 0, False, shared_gib * GIB)


def cluster(disks, volumes=(), usages=None, down=""):
    """Return a view in which each node has `disks`, and each volume is whole."""
    reports = {}
    for node in NAMES:
        replicas = {
            each.name: report_with(
                each.name, own.id, is_whole=True, usage=(usages or {}).get(each.name)
            )
            for each in volumes
            for own in each.replicas
            if own.node == node
        }
        reports[node] = NodeReport(replicas=replicas, disks=tuple(disks), keep_s=1)
    catalogue = Catalogue().merged([*(NodeEntry(n, f"{n}:1") for n in NAMES), *volumes])
    return ClusterView(catalogue, reports, {n: 0.0 for n in NAMES if n not in down})


def fits(view, entry, node="c"):
    return not placement.obstacle(view, entry, node, "")


@pytest.mark.parametrize(("size_gib", "expected"), [(50, True), (51, False)])
def test_the_promises_stay_within_the_ratio(size_gib, expected):
    view = cluster([disk()], [volume("db", 150)])
    assert fits(view, blank(size_gib), "a") == expected


@pytest.mark.parametrize(("free_gib", "expected"), [(20, True), (19, False)])
def test_a_blank_volume_needs_a_fifth_really_free(free_gib, expected):
    assert fits(cluster([disk(free_gib)]), blank(1)) == expected


def test_a_disk_without_overcommit_may_be_filled_to_the_end():
    assert fits(cluster([disk(5, ratio=1.0)]), blank(4))


def test_a_disk_that_is_short_of_free_space_offers_none():
    assert cluster([disk(19)]).room_bytes("a") == 0


@pytest.mark.parametrize(
    ("known", "expected"),
    [(usage(30), True), (usage(31), False), (usage(1, shared_gib=30), False), (None, False)],
    ids=["fits", "too much", "shared blocks are copied", "unknown counts in full"],
)
def test_a_move_brings_the_allocated_blocks(known, expected):
    db = volume("db", 80)
    assert fits(cluster([disk(50)], [db], {"db": known}), db) == expected


@pytest.mark.parametrize(("used_gib", "expected"), [(40, True), (41, False)])
def test_a_rebuild_may_go_down_to_a_tenth(used_gib, expected):
    db = volume("db", 80)
    assert fits(cluster([disk(50)], [db], {"db": usage(used_gib)}, down="b"), db) == expected


@pytest.mark.parametrize(("copied_gib", "expected"), [(10, True), (9, False)])
def test_a_running_copy_counts_with_what_it_lacks(copied_gib, expected):
    newcomer = replica("db", "c")
    db = replace(volume("db", 80), move=Move("a", newcomer))
    view = cluster([disk(50)], [db], {"db": usage(40)})
    arriving = {"db": report_with("db", newcomer.id, usage=usage(copied_gib))}
    view = replace(
        view, reports=view.reports | {"c": replace(view.reports["c"], replicas=arriving)}
    )
    assert fits(view, blank(1)) == expected


def test_the_ratio_does_not_multiply_preallocated_space():
    view = cluster([disk(60)], [volume("db", 40, preallocate=True)], {"db": usage(40)})
    assert view.room_bytes("a") == 120 * GIB


@pytest.mark.parametrize(("size_gib", "expected"), [(25, True), (26, False)])
def test_a_new_preallocated_volume_counts_in_full(size_gib, expected):
    view = cluster([disk()], [volume("db", 150)])
    assert fits(view, blank(size_gib, preallocate=True), "a") == expected


def test_a_replica_goes_to_the_disk_that_has_the_free_space():
    db = volume("db", 80)
    disks = [disk(30, ratio=4.0), disk(90, path="/other", number=2)]
    view = cluster(disks, [db], {"db": usage(40)})
    assert placement.new_replica(view, db, "c", "", lambda: 7).folder == "/other"


def test_a_volume_grows_within_the_ratio():
    db = volume("db", 150)
    view = cluster([disk()], [db])
    placement.require_room(view, db, 200 * GIB)
    with pytest.raises(Refused, match="Cannot grow"):
        placement.require_room(view, db, 201 * GIB)


def test_a_volume_does_not_grow_on_a_disk_that_is_short_of_free_space():
    db = volume("db", 90)
    with pytest.raises(Refused, match="Cannot grow"):
        placement.require_room(cluster([disk(19)], [db]), db, 91 * GIB)


@pytest.mark.parametrize(("size_gib", "free_gib"), [(101, 100), (50, 60)])
def test_a_later_preallocation_must_fit(size_gib, free_gib):
    db = volume("db", size_gib)
    with pytest.raises(Refused) as refusal:
        orders.change(cluster([disk(free_gib)], [db], {"db": usage(1)}), db, ["preallocate=true"])
    assert refusal.value.code == "NO_PLACE"


def test_two_directories_of_one_filesystem_are_listed_once_for_their_node():
    view = cluster([disk(70), disk(70, path="/srv2")], [volume("db", 150)])
    node = overview.of_node(view, "a", [])
    assert (node["promised_bytes"], node["free_bytes"]) == (150 * GIB, 70 * GIB)


@pytest.mark.parametrize(
    ("folder", "expected"),
    [
        ("/srv", True),
        ("/srv/snapshots", True),
        ("/var/../srv//snapshots/", True),
        ("/srv/other-disk/snapshots", False),
        ("/srv2", False),
    ],
)
def test_snapshots_are_refused_on_an_overcommitted_filesystem(folder, expected):
    report = NodeReport(overcommitted_paths={"/srv": True, "/srv/other-disk": False})
    assert ("snapshot_dir" in keys.refused_by(report, "db", {"snapshot_dir": folder})) == expected


def test_the_restore_of_a_former_clone_does_not_count_as_a_copy_of_its_template():
    view = cluster([disk()], [volume("template", 50)], {"template": usage(1)})
    restored = replace(blank(50), source="template@base", creation=Creation(source="backup 1"))
    assert view.data_bytes(restored) == 50 * GIB


def with_closed(view, name, **fields):
    """Return the view in which no replica of a volume is open, as when it is stopped or lost."""
    reports = dict(view.reports)
    for each in view.catalogue.named(name).replicas:
        closed = report_with(name, each.id, **fields)
        reports[each.node] = replace(reports[each.node], replicas={name: closed})
    return replace(view, reports=reports)


@pytest.mark.parametrize("known", [None, usage(1)], ids=["lost", "stopped"])
def test_a_volume_that_no_replica_could_be_copied_from_keeps_no_other_off_its_disks(known):
    view = with_closed(cluster([disk()], [volume("db", 150)]), "db", usage=known)
    assert placement.candidates(view, blank(10), "") == ["c", "a", "b"]


def test_a_lost_volume_that_is_larger_than_its_disks_can_be_restored():
    lost = volume("db", 150)
    view = with_closed(cluster([disk()], [lost]), "db")
    reports = {
        node: replace(each, feature_level=FEATURE_LEVEL) for node, each in view.reports.items()
    }
    assert restoring.able_nodes(replace(view, reports=reports), lost) == ["a", "b", "c"]
