"""What a request would destroy, by what the nodes have answered."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Deletion, DrainedDisk, Provenance
from repl.cluster.catalogue.model.reports import KeptReport
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth
from repl.cluster.catalogue.requests import consequences, orders
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.requests.consequences import ChangeSettings, Delete, MoveReplica, Seen
from repl.cluster.catalogue.requests.preview import (
    BRIEF_ROWS,
    LostBackup,
    Preview,
    Unknown,
    Use,
    describe,
)
from repl.messages.errors import NotConfirmed
from tests.cluster.catalogue.test_disks import OTHER, OWN, Pair
from tests.cluster.catalogue.test_unusable import Scene
from tests.support.replica_reports import report_with

IDLE = {"a": "", "b": ""}


def snapshot(name, nodes="ab", **fields):
    found = {"name": name, "id": name.encode().hex(), "kind": "operator", "nodes": list(nodes)}
    return found | {"damaged": False, "freed_bytes": 1 << 20} | fields


def listing(*snapshots, deleted=()):
    summary = {"used_bytes": len(snapshots) << 20}
    return {"snapshots": list(snapshots), "summary": summary, "deleted": list(deleted)}


def seen_on_both(*snapshots):
    return Seen({"a": listing(*snapshots), "b": listing(*snapshots)}, IDLE)


def lost(preview):
    return [(each.name, each.nodes, each.remains_on) for each in preview.snapshots]


def change_of(*changes, before=()):
    scene = Scene()
    old = orders.change(scene.view, scene.volume, before)
    return ChangeSettings(old, orders.change(scene.view, old, changes))


def move_of(*, is_in_place, is_in_sync=True):
    scene = Scene()
    scene.states["a"]["is_in_sync"] = is_in_sync
    return MoveReplica(scene.view, scene.volume, "b", is_in_place)


def test_a_lower_count_drops_the_oldest_snapshots_of_that_period():
    hourly = [snapshot(name, kind="hourly") for name in ("one", "two", "three")]
    change = change_of("snapshots.hourly=2", before=["snapshots.hourly=3"])
    preview = consequences.of(change, seen_on_both(snapshot("mine"), *hourly))
    assert lost(preview) == [("one", ("a", "b"), ())]


def test_another_snapshot_dir_needs_no_confirmation_even_without_the_nodes_answers():
    change = change_of("snapshot_dir=/new")
    assert lost(consequences.of(change, seen_on_both(snapshot("mine")))) == []
    consequences.require_harmless(change, Seen())


def test_another_snapshot_dir_costs_a_node_of_an_older_release_its_snapshots():
    change = replace(change_of("snapshot_dir=/new"), older_nodes=("b",))
    preview = consequences.of(change, seen_on_both(snapshot("mine")))
    assert lost(preview) == [("mine", ("b",), ("a",))]


DAY_S = 86400
NOON_S = 10 * DAY_S + DAY_S // 2
DAILY = [snapshot(f"daily-197001{day}", kind="daily") for day in (10, 11)]


def test_a_lower_count_names_what_future_snapshots_push_out_sooner():
    change = change_of("snapshots.daily=3", before=["snapshots.daily=7"])
    seen = replace(seen_on_both(*DAILY), at_s=NOON_S)
    times_s = [each.deleted_at_s for each in consequences.of(change, seen).snapshots]
    assert times_s == [12 * DAY_S, 13 * DAY_S]
    consequences.require_harmless(change, seen)


@pytest.mark.parametrize("before", [[], ["snapshots.daily=7"]])
def test_a_deletion_by_the_next_snapshot_needs_a_confirmation(before):
    change = change_of("snapshots.daily=2", before=before)
    with pytest.raises(NotConfirmed):
        consequences.require_harmless(change, replace(seen_on_both(*DAILY), at_s=NOON_S))


def test_a_limit_that_only_one_node_exceeds_leaves_the_other_copy():
    small = listing(snapshot("old")) | {"summary": {"used_bytes": 1}}
    seen = Seen({"a": listing(snapshot("old")), "b": small}, IDLE)
    preview = consequences.of(change_of("snapshot_size=4KiB"), seen)
    assert lost(preview) == [("old", ("a",), ("b",))]


def test_a_silent_node_is_unknown_and_the_volume_is_not_called_unused():
    seen = Seen({"a": listing(), "b": None}, {"a": "", "b": None})
    preview = consequences.of(change_of("snapshot_size=0"), seen)
    assert preview == Preview(unknown=(Unknown("v", "b"),))


def test_a_change_that_a_silent_node_cannot_rule_out_needs_a_confirmation():
    with pytest.raises(NotConfirmed):
        consequences.require_harmless(change_of("snapshot_size=0"), Seen({"a": listing()}))


def test_a_refusal_shows_the_preview():
    change = change_of("snapshot_size=0")
    seen = seen_on_both(snapshot("old"))
    with pytest.raises(NotConfirmed) as refusal:
        consequences.require_harmless(change, seen)
    assert refusal.value.why == describe(consequences.of(change, seen))


@pytest.mark.parametrize(
    ("fields", "is_used"),
    [
        ({"is_serving": True}, False),
        ({"is_serving": True, "services": "stopped"}, False),
        ({"is_serving": True, "services": "running"}, True),
        ({"is_serving": True, "services": "held"}, False),
        ({"user": "it is attached"}, True),
        ({"holder": "c"}, True),
    ],
)
def test_services_and_clients_use_a_volume(fields, is_used):
    uses = consequences.uses_in({"a": Answer(report_with("v", **fields)), "b": Answer()})
    preview = consequences.of(consequences.Untouched("v"), Seen(uses=uses))
    assert [each.node for each in preview.in_use] == (["a"] if is_used else [])
    assert preview.unused == (() if is_used else ("v",))


@pytest.mark.parametrize(("is_purge", "kept_s"), [(False, 60), (True, 0)])
def test_a_deletion_takes_the_replicas_the_former_ones_and_the_snapshots(is_purge, kept_s):
    scene = Scene()
    kept = Kept(3, 9, "v", DiscardCause.RETIRED, Worth.OLDER, "/srv/v.00000003.img", 1 << 20)
    reports = {node: replace(each, keep_s=60) for node, each in scene.view.reports.items()}
    reports["c"] = replace(reports["c"], wastebasket=(KeptReport(kept, snapshots=2),))
    request = Delete(replace(scene.view, reports=reports), scene.volume, is_purge)
    preview = consequences.of(request, seen_on_both(snapshot("old")))
    assert [each.name for each in preview.volumes] == ["v"]
    replicas = [(each.node, each.kept_s, each.former_snapshots) for each in preview.replicas]
    assert replicas == [("a", kept_s, 0), ("b", kept_s, 0), ("c", kept_s, 2)]
    assert lost(preview) == [("old", ("a", "b"), ())]


@pytest.mark.parametrize("is_purge", [False, True])
@pytest.mark.parametrize(("spared", "rows"), [((), [("c", 60)]), ((3,), [])])
def test_a_deletion_names_the_copy_from_before_an_undelete_that_then_expires(
    is_purge, spared, rows
):
    scene = Scene()
    origin = orders.tombstone(replace(scene.volume, id=8), Deletion())
    heir = replace(scene.volume, origin=origin.id, provenance=Provenance("a", 4, spared))
    kept = Kept(3, origin.id, "v", DiscardCause.DELETED, Worth.CURRENT, "/srv/v.3.img", 1 << 20)
    reports = dict(scene.view.reports)
    reports["c"] = replace(reports["c"], keep_s=60, wastebasket=(KeptReport(kept),))
    catalogue = replace(scene.view.catalogue, volumes={origin.id: origin, heir.id: heir})
    view = replace(scene.view, catalogue=catalogue, reports=reports)
    preview = consequences.of(Delete(view, heir, is_purge), Seen())
    assert [(each.node, each.kept_s) for each in preview.replicas if each.is_former] == rows


def test_a_purge_of_a_deleted_volume_names_the_replica_of_a_node_that_is_down():
    scene = Scene()
    scene.volume = orders.tombstone(scene.volume, Deletion())
    scene.states = {}
    scene.down = "b"
    preview = consequences.of(Delete(scene.view, scene.volume, is_purge=True), Seen())
    assert [each.node for each in preview.replicas] == ["b"]


@pytest.mark.parametrize(
    ("staying", "leaving", "is_lost"),
    [
        (listing(snapshot("s")), snapshot("s"), False),
        (listing(snapshot("s", "b")), snapshot("s", "b"), True),
        (listing(), snapshot("s"), True),  # only the staying node's own word counts
        (listing(snapshot("s", damaged=True)), snapshot("s"), True),
        (listing(snapshot("s", doubted=True)), snapshot("s"), True),
        (listing(snapshot("s")), snapshot("s", damaged=True), False),
        # The copies may be damaged in different blocks, and a restart leaves them only unverified.
        (listing(snapshot("s", damaged=True)), snapshot("s", damaged=True), True),
        (listing(snapshot("s", doubted=True)), snapshot("s", doubted=True), True),
        (listing(snapshot("s", damaged=True)), snapshot("s", doubted=True), True),
        (listing(deleted=[snapshot("s")["id"]]), snapshot("s", "b"), False),
        (listing(), snapshot("s", "b", kind="backup"), False),
        (listing(snapshot("s", "a")), snapshot("s", "a"), False),
        (None, snapshot("s", "b"), True),
    ],
)
def test_a_move_within_a_node_loses_what_the_other_node_lacks(staying, leaving, is_lost):
    seen = Seen({"a": staying, "b": listing(leaving)}, IDLE)
    preview = consequences.of(move_of(is_in_place=True), seen)
    assert lost(preview) == ([("s", ("b",), ())] if is_lost else [])


def test_the_replacement_of_a_peer_asks_nothing_about_a_snapshot_that_both_have_damaged():
    move = move_of(is_in_place=False, is_in_sync=False)
    assert not consequences.of(move, seen_on_both(snapshot("s", damaged=True))).snapshots


def test_a_move_to_another_node_waits_for_a_snapshot_and_loses_none():
    preview = consequences.of(move_of(is_in_place=False), seen_on_both(snapshot("s", "b")))
    assert not preview.snapshots and "v@s" in preview.notes[0]


def test_the_replacement_of_a_peer_that_is_not_in_sync_loses_what_only_that_has():
    move = move_of(is_in_place=False, is_in_sync=False)
    assert lost(consequences.of(move, seen_on_both(snapshot("s", "b")))) == [("s", ("b",), ())]


@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_drain_moves_the_replicas_of_its_disk_in_the_way_that_it_names(is_in_place):
    scene = Pair(OWN, OTHER)
    drain = DrainedDisk("/srv", is_in_place)
    scene.nodes["b"] = orders.set_disk(scene.view, "b", "/srv", drain)
    (move,) = consequences.moves_from(scene.view, "b", "/srv")
    assert (move.leaving, move.is_in_place) == ("b", is_in_place)
    assert not consequences.moves_from(scene.view, "b", "/two")


def test_a_preview_survives_its_json_form():
    scene = Scene()
    preview = consequences.of(Delete(scene.view, scene.volume, True), seen_on_both(snapshot("s")))
    preview += Preview(backups=(LostBackup("v", "id", 1, 2),), in_use=(Use("v", "a", "so"),))
    assert Preview.from_json(json.loads(json.dumps(preview.to_json()))) == preview


def test_only_a_prompt_shortens_a_long_list():
    preview = Preview(backups=tuple(LostBackup("v", f"id-{n}") for n in range(100)))
    assert describe(preview).count("id-") == BRIEF_ROWS
    assert describe(preview, rows_max=None).count("id-") == 100
