"""When a primary gives a replica up, when it stops trying, and when a replica may rejoin."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import (
    Catalogue,
    NodeEntry,
    NodeState,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import answers, orders
from repl.cluster.catalogue.requests.answers import Answer
from repl.core.model.lineage import LINEAGE_KEPT, Generation, Origin, extend
from repl.core.model.record import VolumeRecord
from repl.core.status import is_forced
from repl.messages.errors import Refused
from tests.support.replica_reports import changed_report, report_with

AFTER_S = 1800
LATE, EARLY = Stall(AFTER_S, AFTER_S), Stall(5, 5)
BROKEN = Trouble("BACKING_UNREADABLE", "its disk is dead", is_final=True)


class Scene:
    """The volume v on a and b, beside the spare nodes c and d. The primary is on a."""

    def __init__(self):
        replicas = (
            PlacedReplica("a", 1, "/srv/v.00000001.img"),
            PlacedReplica("b", 2, "/srv/v.00000002.img"),
        )
        self.volume = VolumeEntry(9, "v", 1 << 20, replicas, volume_id=7)
        self.nodes = {name: NodeEntry(name, f"{name}:7790") for name in "abcd"}
        #: By node: the fields of its replica's report. None: it reports none.
        self.states = {"a": {"is_serving": True, "peer": "b"}, "b": {}}
        self.down = ""
        self.random_id = itertools.count(10).__next__

    def report(self, node):
        replica, fields = self.volume.replica_on(node), self.states.get(node)
        if replica is None or fields is None:
            return None
        return report_with("v", replica.id, volume_id=7, **fields)

    @property
    def view(self):
        blank = NodeReport(backings="/srv", capacity_bytes=1 << 30, keep_s=0)
        reports = {
            node: replace(blank, replicas={"v": each} if (each := self.report(node)) else {})
            for node in self.nodes
        }
        silent_s = {node: 60.0 * (node in self.down) for node in self.nodes}
        return ClusterView(Catalogue(self.nodes, {9: self.volume}), reports, silent_s)

    def decide(self, peer=LATE, **fields):
        """Let the primary decide once. Return the code of a trouble, or whether it has acted."""
        given = {"is_degraded": True, "replace_after_s": AFTER_S} | fields
        primary = Primary("a", self.report("a"), (1,), peer, **given)
        decided = rebuilding.decide(self.view, self.volume, primary, self.random_id)
        if isinstance(decided, Trouble):
            self.trouble = decided
            return decided.code
        self.volume = decided or self.volume
        return decided is not None

    def end_cancelled_move(self):
        assert self.volume.move.is_cancelled
        self.states["a"]["move"] = "cancelled"
        assert self.decide() is True and self.volume.move is None
        self.volume = replace(self.volume, retired=())
        del self.states["a"]["move"]

    def order_move(self, leaving="b"):
        self.volume = orders.move(self.view, self.volume, leaving, "", "", self.random_id)

    def evacuate(self, node="b"):
        self.nodes[node] = replace(self.nodes[node], state=NodeState.EVACUATED)


@pytest.mark.parametrize(
    ("theirs", "primary", "by_itself", "on_an_order"),
    [
        ({"is_closed": True}, {}, True, True),
        ({}, {}, True, True),  # it is open, and its link or its handshake fails
        (None, {}, True, True),  # its node does not start it
        ({"is_closed": True}, {"peer": EARLY}, False, True),
        ({"is_closed": True}, {"replace_after_s": 0}, False, True),
        ({"has_failed": True}, {"peer": EARLY}, True, True),
        ({}, {"peer": EARLY}, False, "MOVE_BLOCKED"),
        ({}, {"peer": Stall(0, AFTER_S)}, False, False),  # it catches up
        ({"is_closed": True}, {"is_degraded": False}, False, "MOVE_BLOCKED"),
        ({"trouble": replace(BROKEN, code="VOLUME_STOPPED")}, {}, False, "HEALING_WAITS"),
        ({"is_disconnected": True}, {}, False, "HEALING_WAITS"),
        ({"has_diverged": True}, {}, False, "SPLIT_BRAIN"),
    ],
)
def test_when_the_replica_of_a_node_that_is_up_is_rebuilt(theirs, primary, by_itself, on_an_order):
    for is_ordered, outcome in ((False, by_itself), (True, on_an_order)):
        scene = Scene()
        scene.states["b"] = theirs
        if is_ordered:
            scene.evacuate()
        assert scene.decide(**primary) == outcome
        assert bool(scene.volume.move and scene.volume.move.is_replacement) == (outcome is True)


def test_a_known_split_brain_outlasts_the_other_node_until_that_is_removed():
    scene = Scene()
    scene.states["a"]["has_diverged"], scene.down = True, "b"
    assert scene.decide() is False
    with pytest.raises(Refused) as refusal:
        scene.order_move()
    assert refusal.value.code == "SPLIT_BRAIN"
    scene.nodes["b"] = replace(scene.nodes["b"], state=NodeState.REMOVED)
    assert scene.decide() is True


@pytest.mark.parametrize("fault", ["broken", "stalled"])
def test_two_failed_newcomers_end_the_attempts_until_an_order(fault):
    scene, tried = Scene(), []
    for _attempt in range(2):
        assert scene.decide() is True
        tried.append(scene.volume.move.newcomer.node)
        scene.states[tried[-1]] = {"trouble": BROKEN} if fault == "broken" else {}
        assert scene.decide(move=LATE if fault == "stalled" else Stall()) is True
        scene.end_cancelled_move()
    assert tried == ["c", "d"] and scene.decide() == "HEALING_WAITS"
    assert scene.trouble.next.endswith("replctl move v --from b")
    scene.order_move()
    assert scene.volume.move and not scene.volume.setbacks


def test_a_replica_that_returns_clears_the_failed_attempts():
    scene = Scene()
    scene.decide()
    scene.volume = orders.cancel_move(scene.volume)
    scene.end_cancelled_move()
    assert scene.decide() == "HEALING_WAITS"
    scene.states["a"]["is_in_sync"] = True
    assert scene.decide(Stall()) is True
    del scene.states["a"]["is_in_sync"]
    assert scene.decide() is True and scene.volume.move


def test_an_ordered_move_stands_although_its_lost_replica_returns():
    scene = Scene()
    scene.states["b"] = {"is_closed": True}
    scene.order_move()
    scene.states["a"]["is_in_sync"] = True
    assert scene.volume.move.is_replacement and scene.decide(Stall()) is False


@pytest.mark.parametrize(
    ("results", "lost_s"),
    [
        ([None, None, None], 2),
        ([1, None, None, 1, None, None, 1, None], 2),  # it starts again, and gets no further
        ([1, None, None, 2, None], 0),
    ],
)
def test_only_a_new_best_result_clears_a_stall(results, lost_s):
    stall = Stall()
    for now_s, result in enumerate(results):
        stall.observe(now_s, result)
    assert stall.still_s and round(stall.lost_s) == lost_s


@pytest.mark.parametrize(
    ("answer", "report", "backing", "may"),
    [
        ({}, {}, "", True),
        ({"is_forced": True}, {}, "", False),
        ({"is_degraded": False}, {}, "", False),
        ({"is_frozen": True}, {}, "", False),
        ({}, {"is_serving": False}, "", False),
        ({}, {"has_damage": True}, "", False),
        ({}, {"has_diverged": True}, "", False),
        ({}, {"volume_id": 8}, "", False),
        ({}, {"peer": "c"}, "", False),
        ({}, {}, "/dev/sdb", False),
        ({}, {}, "/srv/imported.img", False),
    ],
)
def test_when_a_backing_without_metadata_is_overwritten(answer, report, backing, may):
    scene = Scene()
    first, second = scene.volume.replicas
    volume = replace(
        scene.volume, replicas=(first, replace(second, backing=backing or second.backing))
    )
    given = {"is_degraded": True, "is_forced": False} | answer
    others = {"a": Answer(changed_report(scene.report("a"), **report), **given)}
    assert answers.may_rejoin(volume, "b", others) is may


@pytest.mark.parametrize(
    ("newest_first", "forced"),
    [
        ([(Origin.ALONE, 1), (Origin.JOINED, 2), (Origin.PEER_DEAD, 1)], False),
        ([(Origin.PROMOTED, 1), (Origin.PEER_DEAD, 1), (Origin.JOINED, 2)], True),
        ([(Origin.DATA_LOST, 1), (Origin.JOINED, 2)], True),
        ([(Origin.PROMOTED, 1), (Origin.ADOPTED, 1)], True),
    ],
)
def test_a_primary_knows_whether_it_serves_on_an_operators_word(newest_first, forced):
    lineage = tuple(
        Generation(9 - at, 9 - at, 1, (1, 2)[:members], False, origin, 0)
        for at, (origin, members) in enumerate(newest_first)
    )
    assert is_forced(VolumeRecord(node_id=1, size_bytes=1 << 20, lineage=lineage)) is forced


@pytest.mark.parametrize(
    ("origin", "later", "forced"),
    [(Origin.ALONE, 9, False), (Origin.PEER_DEAD, 2 * LINEAGE_KEPT, True)],
)
def test_a_forced_promotion_counts_after_its_generation_was_dropped(origin, later, forced):
    lineage = (Generation(1, 1, 1, (1, 2), True, Origin.JOINED, 0),)
    for number, each in enumerate([origin, *[Origin.PROMOTED] * later], 2):
        lineage = extend(lineage, Generation(number, number, 1, (1,), True, each, 0), [1])
    assert is_forced(VolumeRecord(node_id=1, size_bytes=1 << 20, lineage=lineage)) is forced


@pytest.mark.parametrize(("move", "is_cancelled"), [(Stall(), False), (LATE, True)])
def test_a_newcomer_without_etcd_is_given_up_only_if_its_copy_stands_still(move, is_cancelled):
    scene = Scene()
    scene.states["a"]["is_in_sync"] = True
    scene.order_move()
    scene.down = scene.volume.move.newcomer.node
    scene.decide(Stall(), move=move, replace_after_s=30)
    assert scene.volume.move.is_cancelled == is_cancelled
