"""A request is done only when current reports show its whole effect."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.cluster.catalogue.model.entries import (
    DrainedDisk,
    NodeState,
    PlacedReplica,
    Retired,
    Revival,
)
from repl.cluster.catalogue.model.reports import (
    LATE_AFTER_S,
    DiskReport,
    FileVolume,
    ReplicaReport,
    UsedPath,
)
from repl.cluster.catalogue.placement import placement, rebuilding
from repl.cluster.catalogue.requests import effects, orders
from repl.cluster.catalogue.views import overview
from repl.health import cluster_view
from repl.health.finding import Level
from repl.messages.errors import Refused
from tests.cluster.catalogue.test_disks import OTHER, OWN
from tests.cluster.catalogue.test_unusable import BROKEN, Scene
from tests.cluster.catalogue.test_waits import PRIMARY, SECONDARY, verdict
from tests.support.replica_reports import report_with

STOPPED = replace(BROKEN, code="VOLUME_STOPPED")


class TwoDisks(Scene):
    """The volume v is in sync on a and b. The node b has the disks /srv and /two."""

    def __init__(self):
        super().__init__()
        self.states = {"a": dict(PRIMARY), "b": dict(SECONDARY)}
        #: By node: further fields of its report, and the replicas that its files define.
        self.fields = {"b": {"disks": (OWN, OTHER)}}
        self.in_files = {}
        self.unconfirmed = ""

    @property
    def view(self):
        view = super().view
        reports = {
            node: replace(
                report,
                replicas=report.replicas | self.in_files.get(node, {}),
                **self.fields.get(node, {}),
            )
            for node, report in view.reports.items()
        }
        return replace(view, reports=reports, unconfirmed=frozenset(self.unconfirmed))

    def begin_copy_to_other_disk(self):
        self.volume = orders.move(self.view, self.volume, "b", "b", "", self.random_id, "/two")
        self.volume = replace(rebuilding.relocated(self.view, self.volume), retired=())
        self.states = {"a": PRIMARY | {"is_in_sync": False}, "b": {"percent": 3}}

    def leave_b(self):
        replicas = (self.volume.replicas[0], PlacedReplica("c", 3, "/srv/v.00000003.img"))
        self.volume = replace(self.volume, replicas=replicas)
        self.states = {"a": PRIMARY | {"peer": "c"}, "c": dict(SECONDARY)}

    def add_file_volume(self, backing, **settings):
        self.fields["b"]["files"] = {"r0": FileVolume(backing, False, settings)}
        self.in_files = {
            "a": {"r0": report_with("r0", **PRIMARY)},
            "b": {"r0": report_with("r0", **SECONDARY)},
        }

    def drain_disk(self, path="/srv", **how):
        self.nodes["b"] = replace(self.nodes["b"], drained_disks=(DrainedDisk(path, **how),))
        return list(effects.of_disk(self.view, "b", path))

    def set_state(self, node, state):
        self.nodes[node] = replace(self.nodes[node], state=state)
        return list(effects.of_node(self.view, node))


def lose_node(scene):
    scene.down = "b"


def lose_new_disk(scene):
    scene.fields["b"]["disks"] = (OWN, DiskReport("/two", "failed"))
    scene.states["b"] = {"is_closed": True, "trouble": BROKEN}


def stop_new_replica(scene):
    scene.states["b"] = {"trouble": STOPPED}


def disconnect_new_replica(scene):
    scene.states["b"] = {"is_disconnected": True}


INTERRUPTIONS = [lose_node, lose_new_disk, stop_new_replica, disconnect_new_replica]


@pytest.mark.parametrize("interrupt", INTERRUPTIONS)
def test_a_move_within_a_node_fails_if_its_copy_is_interrupted(interrupt):
    scene = TwoDisks()
    scene.begin_copy_to_other_disk()
    assert verdict(effects.of_move(scene.view, scene.volume)) == "waits"
    interrupt(scene)
    assert verdict(effects.of_move(scene.view, scene.volume)) == "stuck"


@pytest.mark.parametrize("interrupt", INTERRUPTIONS)
def test_a_drain_in_place_fails_if_a_copy_is_interrupted(interrupt):
    scene = TwoDisks()
    scene.begin_copy_to_other_disk()
    assert verdict(scene.drain_disk(is_in_place=True)) == "waits"
    interrupt(scene)
    assert verdict(scene.drain_disk(is_in_place=True)) == "stuck"


def test_a_copy_within_a_node_is_done_when_the_new_replica_is_reported_whole():
    scene = TwoDisks()
    scene.begin_copy_to_other_disk()
    scene.states = {"a": PRIMARY, "b": SECONDARY}
    assert verdict(effects.of_move(scene.view, scene.volume)) == "done"
    assert verdict(scene.drain_disk(is_in_place=True)) == "done"


def test_a_broken_replica_on_another_disk_does_not_hold_up_a_drain():
    scene = TwoDisks()
    scene.begin_copy_to_other_disk()
    lose_new_disk(scene)
    assert verdict(scene.drain_disk()) == "done"


def test_a_move_away_from_a_dead_node_does_not_wait_for_that_node():
    scene = TwoDisks()
    retired = Retired(scene.volume.replicas[1])
    scene.leave_b()
    scene.volume = replace(scene.volume, retired=(retired,))
    scene.down = "b"
    assert verdict(effects.of_move(scene.view, scene.volume)) == "done"
    assert verdict(scene.set_state("b", NodeState.REMOVED)) == "done"


def test_a_move_can_be_cancelled_while_the_leaving_node_is_down():
    scene = TwoDisks()
    scene.down = "b"
    scene.states = {"a": PRIMARY | {"is_in_sync": False}, "b": {}}
    scene.order_move()
    scene.volume = orders.cancel_move(scene.volume)
    assert verdict(effects.of_cancellation(scene.view, scene.volume)) == "waits"
    scene.end_cancelled_move()
    assert verdict(effects.of_cancellation(scene.view, scene.volume)) == "done"


def test_a_cancellation_after_the_old_replica_is_gone_needs_the_new_one():
    scene = TwoDisks()
    scene.begin_copy_to_other_disk()
    scene.down = "b"
    assert verdict(effects.of_cancellation(scene.view, scene.volume)) == "stuck"


@pytest.mark.parametrize(
    ("backing", "settings", "outcome"),
    [
        ("/two/r0.img", {}, "stuck"),
        ("/two/images/r0.img", {}, "stuck"),
        ("/else/r0.img", {"snapshot_dir": "/two"}, "stuck"),
        ("/else/r0.img", {"snapshot_dir": "/two/snapshots"}, "stuck"),
        ("/twofold/r0.img", {}, "done"),
        ("/srv/r0.img", {}, "done"),
    ],
)
def test_a_disk_is_not_drained_while_a_volume_in_files_uses_it(backing, settings, outcome):
    scene = TwoDisks()
    scene.add_file_volume(backing, **settings)
    assert verdict(scene.drain_disk("/two")) == outcome


def test_a_disk_is_not_drained_while_it_has_the_snapshots_of_a_replica_that_stays():
    scene = TwoDisks()
    scene.volume = replace(scene.volume, settings={"snapshot_dir": "/two/snapshots"})
    assert verdict(scene.drain_disk("/two")) == "stuck"
    scene.leave_b()
    assert verdict(scene.drain_disk("/two")) == "done"


@pytest.mark.parametrize(
    ("path", "filesystem", "outcome"),
    [
        ("/two/former", 0, "stuck"),  # the setting has changed, and the volume has not restarted
        ("/mnt/link", OTHER.filesystem, "stuck"),
        ("/mnt/link", 77, "done"),
    ],
)
def test_a_drain_goes_by_where_the_node_reports_its_snapshots(path, filesystem, outcome):
    scene = TwoDisks()
    scene.fields["b"]["paths"] = (UsedPath("snapshot_dir", path, ("v",), filesystem),)
    assert verdict(scene.drain_disk("/two")) == outcome


def test_a_disk_of_a_node_that_is_down_is_not_drained():
    scene = TwoDisks()
    scene.leave_b()
    scene.down = "b"
    assert verdict(scene.drain_disk()) == "stuck"


def test_a_disk_is_not_drained_before_its_node_has_looked_at_it():
    scene = TwoDisks()
    scene.leave_b()
    scene.fields["b"]["disks"] = ()
    assert verdict(scene.drain_disk()) == "waits"


@pytest.mark.parametrize("down", ["", "b"])
@pytest.mark.parametrize("state", [NodeState.EVACUATED, NodeState.REMOVED])
def test_a_node_is_not_emptied_while_its_files_define_a_volume(state, down):
    scene = TwoDisks()
    scene.leave_b()
    scene.down = down
    assert verdict(scene.set_state("b", state)) == "done"
    scene.add_file_volume("/else/r0.img")
    assert verdict(scene.set_state("b", state)) == "stuck"


def test_a_running_node_is_not_removed_while_its_files_define_a_volume():
    scene = TwoDisks()
    scene.leave_b()
    scene.add_file_volume("/else/r0.img")
    with pytest.raises(Refused) as refusal:
        orders.set_state(scene.view, "b", NodeState.REMOVED)
    assert refusal.value.code == "NODE_IN_USE"


@pytest.mark.parametrize(
    ("theirs", "down", "outcome"),
    [
        ({"is_serving": True}, "a", "done"),
        ({}, "a", "waits"),  # it may be about to take over
        ({"is_peer_primary": True}, "a", "waits"),  # a has only lost etcd
        ({"is_blocked": True}, "a", "stuck"),
        ({}, "ab", "stuck"),
    ],
)
def test_a_node_that_is_down_is_drained_only_when_its_peers_serve(theirs, down, outcome):
    scene = TwoDisks()
    scene.states["b"] = theirs
    scene.down = down
    assert verdict(scene.set_state("a", NodeState.DRAINED)) == outcome


def test_a_node_that_is_down_may_still_serve_a_volume_of_its_files():
    scene = TwoDisks()
    scene.leave_b()
    scene.add_file_volume("/else/r0.img")
    scene.in_files["a"]["r0"] = ReplicaReport("r0", peer="b", is_peer_primary=True)
    scene.down = "b"
    assert verdict(scene.set_state("b", NodeState.DRAINED)) != "done"


def deleted(scene):
    scene.states = {}
    return effects.of_deletion(scene.view, replace(scene.volume, is_deleted=True))


WAITS = {
    "create": lambda it: effects.of_creation(it.view, it.volume),
    "set": lambda it: effects.of_settings(it.view, it.volume, 0),
    "move": lambda it: effects.of_move(it.view, it.volume),
    "delete": deleted,
    "node drain": lambda it: it.set_state("b", NodeState.DRAINED),
    "disk drain": lambda it: it.drain_disk("/two"),
    "disk mark": lambda it: effects.of_mark(it.view, "b", "/two"),
}


@pytest.mark.parametrize("command", WAITS)
def test_a_report_from_before_the_request_ends_no_wait(command):
    scene = TwoDisks()
    assert verdict(WAITS[command](scene)) == "done"
    scene.unconfirmed = "b"
    lags = list(WAITS[command](scene))
    assert verdict(lags) == "waits"
    assert {(each.node, each.is_unconfirmed) for each in lags} == {("b", True)}


def test_a_late_report_ends_no_wait():
    scene = TwoDisks()
    view = replace(scene.view, silent_s={"a": 0.0, "b": LATE_AFTER_S})
    assert verdict(effects.of_settings(view, scene.volume, 0)) == "waits"


def test_an_unconfirmed_node_does_not_hide_why_a_creation_has_failed():
    scene = TwoDisks()
    scene.states["a"] = {"trouble": BROKEN}
    scene.unconfirmed = "b"
    assert any(each.trouble == BROKEN for each in effects.of_creation(scene.view, scene.volume))


def test_a_creation_is_not_done_while_its_second_replica_lacks_the_data():
    scene = TwoDisks()
    scene.states = {"a": PRIMARY | {"is_in_sync": False}, "b": {}}
    assert verdict(effects.of_creation(scene.view, scene.volume)) == "waits"


def test_a_creation_on_one_replica_is_done_while_the_second_node_is_down():
    scene = TwoDisks()
    scene.states = {"a": PRIMARY | {"is_in_sync": False}}
    scene.down = "b"
    assert verdict(effects.of_creation(scene.view, scene.volume)) == "stuck"
    degraded = replace(scene.volume, lacks_second=True)
    assert verdict(effects.of_creation(scene.view, degraded)) == "done"


@pytest.mark.parametrize(("revival", "outcome"), [(Revival("a", 1), "waits"), (None, "done")])
def test_an_undelete_is_done_once_a_primary_has_recorded_it_with_the_second_node_down(
    revival, outcome
):
    scene = TwoDisks()
    scene.volume = replace(scene.volume, revival=revival)
    scene.down = "b"
    assert verdict(effects.of_revival(scene.view, scene.volume)) == outcome


def test_a_stray_is_taken_back_although_its_first_replica_is_blank():
    scene = TwoDisks()
    scene.states = {"a": {}, "b": {"is_whole": True}}
    assert verdict(effects.of_revival(scene.view, scene.volume)) == "done"


def test_a_mark_is_not_done_before_the_node_reports_that_disk():
    assert verdict(effects.of_mark(TwoDisks().view, "b", "/three")) == "waits"


def test_a_drain_fails_if_another_request_resumes_its_node_or_disk():
    view = TwoDisks().view
    assert verdict(effects.of_node_state(view, "a", NodeState.DRAINED)) == "stuck"
    assert verdict(effects.of_disk(view, "b", "/srv")) == "stuck"


@pytest.mark.parametrize(
    ("leaving", "to", "disk", "device", "has_moved"),
    [
        ("b", "", "", "", True),
        ("b", "c", "", "", True),
        ("b", "c", "/srv", "", True),
        ("c", "c", "/srv", "", True),
        ("a", "", "", "", False),
        ("b", "d", "", "", False),
        ("b", "c", "/two", "", False),
        ("b", "c", "", "/dev/sdb", False),
        ("b", "b", "/two", "", False),  # b has died in the copy, and c has taken its place
    ],
)
def test_a_move_fails_if_its_replica_ends_in_another_place(leaving, to, disk, device, has_moved):
    scene = TwoDisks()
    scene.leave_b()
    if has_moved:
        effects.require_moved(scene.volume, leaving, to, disk, device)
    else:
        with pytest.raises(Refused) as refusal:
            effects.require_moved(scene.volume, leaving, to, disk, device)
        assert refusal.value.code == "MOVE_FAILED"


def listing_with(unconfirmed):
    scene = TwoDisks()
    for state in scene.states.values():
        state["level"] = "ok"
    scene.unconfirmed = unconfirmed
    return conform(ClusterStatus, overview.of_cluster(scene.view))


def test_a_volume_is_healthy_only_if_both_its_nodes_are_confirmed():
    (volume,) = listing_with("")["volumes"]
    assert (volume["level"], volume["is_redundant"]) == ("ok", True)
    (volume,) = listing_with("b")["volumes"]
    assert (volume["level"], volume["is_redundant"]) == ("degraded", False)


def test_an_unconfirmed_node_is_listed_as_unknown_and_degrades_the_cluster():
    assert cluster_view.level(listing_with("")) is Level.OK
    cluster = listing_with("d")
    assert cluster_view.level(cluster) is Level.DEGRADED
    assert cluster_view.node_row(cluster, cluster["nodes"][3])[1] == "unknown"


def test_an_unconfirmed_node_is_not_down():
    scene = TwoDisks()
    scene.unconfirmed = "abcd"
    assert placement.candidates(scene.view, scene.volume, "a") == ["c", "d"]
    assert all(each["up"] for each in overview.of_cluster(scene.view)["nodes"])


def test_a_retired_replica_that_serves_during_a_move_is_listed_as_a_second_primary():
    scene = TwoDisks()
    retired = Retired(scene.volume.replicas[1])
    scene.leave_b()
    scene.volume = orders.move(scene.view, scene.volume, "a", "d", "", scene.random_id)
    scene.volume = replace(scene.volume, retired=(retired,))
    scene.in_files = {"b": {"v": report_with("v", retired.replica.id, **PRIMARY)}}
    listed = overview.of_volume(scene.view, scene.volume)
    assert listed["why"].startswith("a and b each serve it")
    assert "replctl demote v" in listed["next"]
