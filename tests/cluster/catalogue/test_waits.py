"""When the wait for an order goes on, and when it ends with a reason."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import NodeState
from repl.cluster.catalogue.model.reports import DOWN_AFTER_S
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import effects, orders
from tests.cluster.catalogue.test_unusable import Scene

PRIMARY = {"is_serving": True, "is_in_sync": True, "is_whole": True, "peer": "b"}
SECONDARY = {"is_in_sync": True, "is_whole": True, "is_peer_primary": True, "peer": "a"}


def in_sync():
    scene = Scene()
    scene.states = {"a": dict(PRIMARY), "b": dict(SECONDARY)}
    return scene


def verdict(lags):
    stuck = [bool(each.trouble and each.trouble.is_final) for each in lags]
    return "done" if not stuck else "stuck" if all(stuck) else "waits"


def test_a_move_that_stands_still_ends_the_wait_with_the_reason_of_its_worker():
    scene, why = in_sync(), "c has no room for the snapshot then"
    scene.order_move()
    scene.states["a"]["move_why"] = why
    assert scene.decide(Stall(), move=Stall(5, 5)) is False
    (lag,) = effects.of_move(scene.view, scene.volume)
    assert why in lag.why and verdict([lag]) == "waits"
    assert scene.decide(Stall(), move=Stall(9000, 9000)) == "MOVE_BLOCKED"
    scene.states["a"] |= {"trouble": scene.trouble, "is_blocked": True}
    (lag,) = effects.of_move(scene.view, scene.volume)
    assert why in lag.why and verdict([lag]) == "stuck"


@pytest.mark.parametrize(
    ("theirs", "is_over"),
    [({}, False), ({"move": "cancelled", "counter": 1}, False), ({"move": "cancelled"}, True)],
)
def test_a_primary_that_was_to_leave_ends_a_cancelled_move_without_a_switch(theirs, is_over):
    scene = in_sync()
    scene.order_move("a")
    assert rebuilding.should_give_way(scene.view, scene.volume, "a", "b")
    scene.volume = orders.cancel_move(scene.volume)
    assert not rebuilding.should_give_way(scene.view, scene.volume, "a", "b")
    scene.states["b"] |= theirs
    assert scene.decide(Stall(), is_degraded=False) is is_over
    assert (scene.volume.move is None) is is_over and scene.volume.nodes == ("a", "b")


@pytest.mark.parametrize(
    ("own", "theirs", "outcome"),
    [
        ({}, {}, "done"),
        ({"unarmed_why": "it has not read the record"}, {}, "waits"),
        ({}, {"unarmed_why": "it has not read the record"}, "waits"),
        ({}, {"is_in_sync": False}, "waits"),
        ({"services": "starting"}, {}, "waits"),
        ({"unarmed_why": "etcd refuses", "is_blocked": True}, {}, "stuck"),
    ],
)
@pytest.mark.parametrize("lags_of", [effects.of_creation, effects.of_move])
def test_an_order_returns_when_the_volume_could_fail_over(lags_of, own, theirs, outcome):
    scene = in_sync()
    scene.states["a"] |= own
    scene.states["b"] |= theirs
    assert verdict(lags_of(scene.view, scene.volume)) == outcome


@pytest.mark.parametrize(
    ("own", "theirs", "outcome"),
    [
        ({}, {}, "waits"),
        ({"is_serving": False, "is_switching": True}, {}, "waits"),
        ({"is_serving": False, "is_peer_primary": True}, {}, "waits"),
        ({"is_serving": False}, {"is_serving": True, "services": "starting"}, "waits"),
        ({"is_serving": False}, {"is_serving": True, "services": "running"}, "done"),
        ({"is_in_sync": False}, {"is_closed": True}, "waits"),
    ],
)
def test_a_drain_returns_when_the_other_node_serves(own, theirs, outcome):
    scene = in_sync()
    scene.nodes["a"] = replace(scene.nodes["a"], state=NodeState.DRAINED)
    scene.states["a"] |= own
    scene.states["b"] |= theirs
    assert verdict(effects.of_node(scene.view, "a")) == outcome


@pytest.mark.parametrize(
    ("newcomer", "promoted"), [({"is_whole": True}, "c"), ({}, "b"), (None, "")]
)
def test_the_advice_after_a_death_in_a_move_depends_on_the_newcomer(newcomer, promoted):
    scene = in_sync()
    scene.order_move()
    scene.states, scene.down = {"b": {}, "c": newcomer}, "a"
    advice = rebuilding.stranded(scene.view, scene.volume).advice
    forced = [step.node for step in advice if "--peer-dead a" in step.command]
    assert forced == ([promoted] if promoted else [])


@pytest.mark.parametrize("heir", ["b", "c"])
def test_after_a_power_cut_in_a_move_the_advice_has_the_option_that_the_heir_needs(heir):
    scene = in_sync()
    scene.order_move()
    scene.states = {"b": {}, "c": {}, heir: {"is_whole": True, "promotion": "PROMOTE_CACHE_LOST"}}
    scene.down = "a"
    *_, force = rebuilding.stranded(scene.view, scene.volume).advice
    assert (force.node, force.command.split()[3]) == (heir, "--lose-data")


@pytest.mark.parametrize(("down", "does_end"), [("", False), ("a", True)])
def test_a_lone_newcomer_ends_its_move_unless_the_old_pair_runs(down, does_end):
    scene = in_sync()
    scene.order_move()
    scene.states["a"] = {"is_whole": True, "peer": "b"}
    scene.states["c"] = {"is_serving": True, "is_whole": True, "peer": "a"}
    scene.down = down
    primary = rebuilding.Primary(
        "c", scene.report("c"), (1,), Stall(), is_degraded=True, replace_after_s=0
    )
    decided = rebuilding.decide(scene.view, scene.volume, primary, scene.random_id)
    assert (decided is not None and decided.move is None) == does_end


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_move_that_becomes_a_rebuild_by_itself_is_not_to_be_cancelled(is_drained):
    """A cancellation would discard what the newcomer has copied."""
    scene = in_sync()
    if is_drained:
        scene.evacuate()
        scene.decide(Stall(), is_degraded=False)
    else:
        scene.order_move()
    newcomer = scene.volume.move.newcomer
    scene.states["a"]["is_in_sync"] = False

    assert scene.decide(Stall(5, 5)) == "MOVE_BLOCKED"
    assert "--cancel" not in scene.trouble.next

    scene.decide(Stall(DOWN_AFTER_S, DOWN_AFTER_S))
    assert scene.volume.move.is_replacement
    assert scene.volume.move.newcomer == newcomer
