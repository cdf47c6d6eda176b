"""The blank-space rule on simulated nodes: how long a check and a confirmation hold."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from repl.core import actions
from repl.core.model.growth import NOT_BLANK, GrowOrder, GrowStep
from repl.core.model.states import Phase
from tests.sim import growth_work
from tests.sim.geometry import Geometry, applied
from tests.sim.growth_work import order
from tests.sim.node import Node
from tests.sim.test_cover import phase_of, until
from tests.sim.world import World

FIRST_BYTES, GROWN_BYTES = 1 << 20, 2 << 20


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(growth_work, "WORK_S", (2.5,))
    geometry = Geometry(size_bytes=GROWN_BYTES, first_bytes=FIRST_BYTES)
    with applied(geometry):
        world = World(1, geometry)
        for node in world.nodes.values():
            node.make_metadata(known_zeroes=True)
            node.start()
        until(world, world.established)
        world.promote(world.alpha)
        until(world, lambda: world.alpha.serving)
        yield world


def step_of(node: Node) -> GrowStep | None:
    job = node.core.parts.growth.local.running
    return job and job.step


def problem_of(node: Node) -> str:
    return ((node.core.parts.growth.status() or {}).get("problem") or {}).get("code", "")


def grow_without_beta(world: World) -> None:
    """Have alpha grow while the link is down, and give beta new data meanwhile."""
    world.network.cut = True
    world.network.reset()
    until(
        world,
        lambda: all(phase_of(n) is Phase.DOWN and not step_of(n) for n in world.nodes.values()),
    )
    world.beta.data.old_sectors[FIRST_BYTES] = False
    until(world, lambda: world.alpha.core.parts.growth.status() is None)
    order(world.alpha, GrowOrder(GROWN_BYTES))
    until(world, lambda: world.alpha.core.served_bytes == GROWN_BYTES)
    world.network.heal()


def test_a_confirmation_and_its_zeroing_do_not_outlive_their_connection(world: World) -> None:
    order(world.alpha, GrowOrder(GROWN_BYTES, frozenset({"beta"})))
    until(world, lambda: step_of(world.beta) is GrowStep.PREPARE)
    grow_without_beta(world)
    until(world, lambda: problem_of(world.beta) == NOT_BLANK)
    assert (world.beta.core.size_bytes, world.alpha.serving) == (FIRST_BYTES, True)

    verdicts = order(world.beta, GrowOrder(GROWN_BYTES, frozenset({"beta"})))
    until(world, lambda: bool(verdicts) and world.established())
    assert verdicts[0].ok and not problem_of(world.beta)


def test_the_check_of_a_refused_grow_does_not_outlive_its_connection(world: World) -> None:
    world.alpha.data.old_sectors[FIRST_BYTES] = False
    verdicts = order(world.alpha, GrowOrder(GROWN_BYTES))
    until(world, lambda: bool(verdicts))
    assert verdicts[0].code == NOT_BLANK
    world.alpha.data.old_sectors.clear()
    grow_without_beta(world)
    until(world, lambda: problem_of(world.beta) == NOT_BLANK)


def test_no_confirmation_is_asked_for_while_a_node_lacks_room(world: World) -> None:
    world.alpha.data.old_sectors[FIRST_BYTES] = False
    world.beta.has_no_room = True
    verdicts = order(world.alpha, GrowOrder(GROWN_BYTES))
    until(world, lambda: bool(verdicts))
    assert verdicts[0].code == "GROW_NO_ROOM"


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_either_node_stops_the_check(world: World, name: str) -> None:
    node, verdicts = world.nodes[name], order(world.alpha, GrowOrder(GROWN_BYTES))
    until(world, lambda: step_of(world.beta) is GrowStep.CHECK)
    node.command(actions.StopGrow(), verdicts.append)
    until(world, lambda: len(verdicts) == 2)
    assert [verdict.code for verdict in verdicts] == ["", "GROW_INCOMPLETE"]
    assert all(each.core.size_bytes == FIRST_BYTES for each in world.nodes.values())
    assert world.established()
