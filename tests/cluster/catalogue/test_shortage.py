"""The warning about an over-committed disk: when it comes, whom it names, and what it advises."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.views import shortage
from repl.cluster.catalogue.views.shortage import Load
from tests.cluster.catalogue.test_overcommit import GIB, cluster, disk, usage, volume
from tests.support.replica_reports import changed_report

VOLUMES = [volume("db", 80), volume("web", 80)]
LOADS = {"db": Load(50 * GIB, GIB, 600), "web": Load(30 * GIB, 9 * GIB, 600)}


def scene(free_gib, *, spare_gib=100, volumes=VOLUMES, keeps_trimmed=()):
    """Return a view in which `a` and `b` have this much free, and `c` has `spare_gib`."""
    own = replace(disk(free_gib), reserve_bytes=GIB)
    view = cluster([own], volumes, {"db": usage(50), "web": usage(30)})
    reports = {
        node: replace(
            report,
            replicas={
                name: changed_report(each, can_keep_trimmed=(node, name) in keeps_trimmed)
                for name, each in report.replicas.items()
            },
        )
        for node, report in view.reports.items()
    }
    reports["c"] = replace(reports["c"], disks=(disk(spare_gib),))
    return replace(view, reports=reports)


def warning(view, loads=LOADS):
    return shortage.warning_of(view, "a", view.disks_of("a")[0], loads)


def commands(trouble):
    return [step.command for step in trouble.advice if step.command]


def trimmed(trouble):
    steps = [step.words for step in trouble.advice if "fstrim" in step.words]
    return [name for name in LOADS if any(f" {name} " in each for each in steps)]


@pytest.mark.parametrize(
    ("free_gib", "code"), [(20, None), (19, shortage.FILLING), (9, shortage.NEARLY_FULL)]
)
def test_the_warning_rises_as_the_disk_fills(free_gib, code):
    found = warning(scene(free_gib))
    assert (found and found.code) == code


def test_a_disk_whose_promises_fit_gets_no_warning():
    assert warning(scene(15, volumes=VOLUMES[:1])) is None


def test_the_fastest_grower_is_named_first():
    why = warning(scene(15)).why
    assert why.index("web") < why.index("db")


def test_the_fastest_grower_is_advised_to_move():
    assert commands(warning(scene(15))) == ["replctl move web --from a"]


def test_two_nodes_that_are_short_together_advise_different_moves():
    view = scene(15)
    second = shortage.warning_of(view, "b", view.disks_of("b")[0], LOADS)
    assert commands(second) == ["replctl move db --from b"]


def test_no_move_is_advised_that_the_other_node_would_refuse():
    assert commands(warning(scene(15, spare_gib=40))) == []


def with_replica(view, node, **fields):
    """Return the view with another state of the node's replica of `web`."""
    replicas = view.reports[node].replicas
    changed = replicas | {"web": changed_report(replicas["web"], **fields)}
    report = replace(view.reports[node], replicas=changed)
    return replace(view, reports={**view.reports, node: report})


@pytest.mark.parametrize(
    ("node", "fields", "moved"),
    [
        ("b", {"is_full": True}, "db"),
        ("b", {"has_failed": True}, "db"),
        ("a", {"is_serving": True, "is_in_sync": False}, "db"),
        ("b", {"is_serving": True, "is_in_sync": False}, "web"),
    ],
    ids=["peer is full", "peer has failed", "peer is behind", "this node is behind"],
)
def test_a_move_is_advised_only_if_the_staying_replica_can_carry_it_out(node, fields, moved):
    view = with_replica(scene(15), node, **fields)
    assert commands(warning(view)) == [f"replctl move {moved} --from a"]


@pytest.mark.parametrize(
    ("node", "holder", "warns"),
    [("a", "", True), ("a", "c", False), ("b", "", False)],
    ids=["a client here", "a holder", "a client of the replica that stays"],
)
def test_the_advised_move_says_if_clients_have_to_disconnect(node, holder, warns):
    state = {"is_serving": True, "is_in_sync": True, "user": "clients hold it", "holder": holder}
    view = with_replica(scene(15), node, **state)
    (move,) = (step for step in warning(view).advice if step.command)
    assert ("disconnect" in move.words) == warns


def test_no_move_is_advised_that_would_free_nothing():
    loads = LOADS | {"web": Load(0)}
    assert commands(warning(scene(15, spare_gib=60), loads)) == []


def test_the_reserve_comes_first_once_a_write_waits():
    loads = LOADS | {"db": replace(LOADS["db"], is_full=True)}
    assert commands(warning(scene(0), loads))[0] == "replctl disk release a /srv"


@pytest.mark.parametrize(
    ("keeps_trimmed", "expected"),
    [([("a", "db"), ("b", "db")], ["db"]), ([("a", "db")], []), ([], [])],
    ids=["both nodes", "not the peer", "neither"],
)
def test_a_trim_is_advised_only_if_all_snapshots_can_hold_it(keeps_trimmed, expected):
    assert trimmed(warning(scene(15, keeps_trimmed=keeps_trimmed))) == expected


def test_no_trim_is_advised_for_shared_blocks():
    view = scene(15, keeps_trimmed=[("a", "db"), ("b", "db")])
    assert trimmed(warning(view, LOADS | {"db": Load(GIB // 2)})) == []


def test_no_trim_is_advised_for_a_preallocated_volume():
    volumes = [volume("db", 80, preallocate=True), VOLUMES[1]]
    view = scene(15, volumes=volumes, keeps_trimmed=[("a", "db"), ("b", "db")])
    assert trimmed(warning(view)) == []
