"""A request is done only when current reports show its whole effect."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.cluster.catalogue import effects, orders, rebuilding
from repl.cluster.catalogue.entries import DrainedDisk, NodeState, PlacedReplica, Retired
from repl.cluster.catalogue.reports import DiskReport, FileVolume, ReplicaReport, UsedPath
from tests.cluster.catalogue.test_disks import OTHER, OWN
from tests.cluster.catalogue.test_unusable import BROKEN, Scene
from tests.cluster.catalogue.test_waits import PRIMARY, SECONDARY, verdict

STOPPED = replace(BROKEN, code="VOLUME_STOPPED")


class TwoDisks(Scene):
    """The volume v is in sync on a and b. The node b has the disks /srv and /two."""

    def __init__(self):
        super().__init__()
        self.states = {"a": dict(PRIMARY), "b": dict(SECONDARY)}
        #: By node: further fields of its report, and the replicas that its files define.
        self.fields = {"b": {"disks": (OWN, OTHER)}}
        self.in_files = {}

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
        return replace(view, reports=reports)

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
            "a": {"r0": ReplicaReport("r0", **PRIMARY)},
            "b": {"r0": ReplicaReport("r0", **SECONDARY)},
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
