"""The room of a node with several disks, and the replicas that it builds anew by itself."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import (
    DrainedDisk,
    NodeEntry,
    PlacedReplica,
    Retired,
    Trouble,
)
from repl.cluster.catalogue.model.reports import ClusterView, DiskReport
from repl.cluster.catalogue.placement import placement, rebuilding
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused
from repl.node.supervisor.catalogue.reporting import with_one_disk
from tests.cluster.catalogue.test_unusable import BROKEN, EARLY, Scene

MIB = 1 << 20
OWN, OTHER = DiskReport("/srv", "ok", 1, 10 * MIB), DiskReport("/two", "ok", 2, 5 * MIB)
DEAD = DiskReport("/srv", "failed", trouble=Trouble("DISK_UNUSABLE", "it is dead"))
MISSING = replace(BROKEN, code="BACKING_MISSING")


class Pair(Scene):
    """Without a spare node. The replica on b takes 1 MiB of /srv."""

    def __init__(self, *disks):
        super().__init__()
        self.nodes = {name: self.nodes[name] for name in "ab"}
        self.disks = disks

    @property
    def view(self):
        view = super().view
        own = replace(view.reports["b"], disks=self.disks)
        return replace(view, reports=view.reports | {"b": own})

    def drain(self, **how):
        self.nodes["b"] = orders.set_disk(self.view, "b", "/srv", DrainedDisk("/srv", **how))


@pytest.mark.parametrize(
    ("disks", "rooms_mib"),
    [
        ((OWN, OTHER), [9, 5]),
        ((OWN, replace(OWN, path="/same")), [9, 9]),
        ((replace(OWN, state="unlisted"), OTHER), [0, 5]),
        ((replace(OWN, state="unlisted"), replace(OWN, path="/same")), [0, 9]),
        ((DEAD, OTHER), [0, 5]),
        ((DEAD,), [0]),
    ],
)
def test_room_is_counted_for_each_filesystem(disks, rooms_mib):
    view = Pair(*disks).view
    assert [view.room_on("b", each) // MIB for each in disks] == rooms_mib
    # Release 0.3 takes all of the node's files off the one capacity that it reads.
    old = with_one_disk(view, "b", replace(view.reports["b"], capacity_bytes=0))
    old_view = ClusterView(view.catalogue, {"b": replace(old, disks=())}, view.silent_s)
    assert old_view.room_bytes("b") == max(rooms_mib) * MIB
    assert old.backings == view.best_disk("b").path


def test_a_volume_grows_into_the_room_of_its_own_disk():
    scene = Pair(replace(OWN, capacity_bytes=3 * MIB), OTHER)
    placement.require_room(scene.view, scene.volume, 3 * MIB)
    with pytest.raises(Refused):
        placement.require_room(scene.view, scene.volume, 4 * MIB)


@pytest.mark.parametrize(
    ("disks", "theirs", "outcome"),
    [
        ((DEAD, OTHER), {"is_closed": True}, "/two"),
        ((OWN,), {"is_closed": True, "trouble": MISSING}, "/srv"),
        ((OWN,), {"has_failed": True}, "NO_PLACE"),
        ((DEAD,), {"is_closed": True, "trouble": MISSING}, "NO_PLACE"),
        ((OWN, OTHER), {}, "NO_PLACE"),  # another disk does not repair a link
    ],
)
def test_without_a_spare_a_broken_replica_is_built_on_its_own_node(disks, theirs, outcome):
    scene = Pair(*disks)
    scene.states["b"] = theirs
    code = scene.decide()
    assert (scene.volume.relocation.newcomer.folder if code is True else code) == outcome
    entry = scene.volume
    assert encoding.decode_entry(entry.key, encoding.encode(entry)) == entry


def test_a_node_builds_a_replica_anew_only_twice():
    scene = Pair(OWN, OTHER)
    scene.states["b"] = {"is_closed": True}
    for _attempt in range(2):
        assert scene.decide() is True
        scene.volume = replace(rebuilding.relocated(scene.view, scene.volume), retired=())
    assert scene.decide() == "HEALING_WAITS"


@pytest.mark.parametrize(("down", "is_refused"), [("d", False), ("cd", True)])
def test_a_drain_is_not_refused_for_a_former_replica_that_is_being_removed(down, is_refused):
    scene = Scene()
    scene.down = down
    former = PlacedReplica("c", 3, "/srv/v.00000003.img")
    scene.volume = replace(scene.volume, retired=(Retired(former),))
    trouble = rebuilding.why_nothing_leaves(scene.view, "b", "/srv", scene.random_id)
    assert (trouble is not None) == is_refused


def test_a_healthy_replica_is_given_up_in_place_only_on_that_very_order():
    scene = Pair(OWN, OTHER)
    scene.states["a"]["is_in_sync"] = True
    scene.drain()
    assert scene.decide(Stall()) == "NO_PLACE" and scene.trouble.next.endswith("--in-place")
    scene.drain(is_in_place=True)
    assert scene.decide(Stall()) is True
    ordered, scene.volume = scene.volume, orders.cancel_move(scene.volume)
    assert rebuilding.relocated(scene.view, ordered) is None
    assert scene.decide(Stall()) == "HEALING_WAITS"


def test_a_replica_that_returns_is_not_built_anew():
    scene = Pair(OWN, OTHER)
    scene.states["b"] = {"is_closed": True}
    scene.decide()
    scene.states["a"]["is_in_sync"] = True
    assert scene.decide(Stall()) is True and scene.volume.relocation is None


def relocating(asked):
    """Return a pair whose replica on b was in sync when it was asked to go to /two."""
    scene = Pair(OWN, OTHER)
    scene.states["a"]["is_in_sync"] = True
    if asked == "drain":
        scene.drain(is_in_place=True)
        scene.decide(Stall())
    else:
        scene.volume = orders.move(scene.view, scene.volume, "b", "b", "", scene.random_id, "/two")
    assert not scene.volume.relocation.is_replacement
    scene.states["a"]["is_in_sync"] = False
    return scene


@pytest.mark.parametrize("asked", ["move", "drain"])
@pytest.mark.parametrize("fault", ["is_closed", "has_failed"])
def test_a_relocation_becomes_a_rebuild_at_once_if_its_replica_breaks(asked, fault):
    scene = relocating(asked)
    scene.states["b"] = {fault: True}
    assert scene.decide(EARLY) is True
    assert scene.volume.relocation.is_replacement
    assert scene.decide(EARLY) is False


@pytest.mark.parametrize("asked", ["move", "drain"])
def test_a_relocation_is_called_off_if_the_good_copy_cannot_be_opened(asked):
    scene = relocating(asked)
    scene.states["b"] = {"is_closed": True}
    scene.states["a"]["has_unverified"] = True
    for _look in range(2):
        scene.decide(EARLY)
        assert scene.volume.relocation is None


def test_a_relocation_stays_a_move_while_its_replica_is_only_out_of_sync():
    scene = relocating("drain")
    assert scene.decide() is False


def test_a_drain_in_place_beside_a_damaged_primary_leaves_a_failed_replica_to_a_spare():
    scene = relocating("drain")
    scene.nodes["c"] = NodeEntry("c", "c:7790")
    scene.states["a"]["has_damage"] = True
    scene.states["b"] = {"has_failed": True}
    for _look in range(2):
        assert scene.decide(EARLY) is True
    assert scene.volume.move.newcomer.node == "c"
