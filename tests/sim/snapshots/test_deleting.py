"""A deletion that a crash interrupts, in a simulated pair without other faults."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.sim.features import plan_of
from tests.sim.geometry import applied
from tests.sim.node import Node
from tests.sim.plan import NODE_NAMES
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds


@pytest.fixture
def scenario() -> Iterator[Scenario]:
    """A pair that is well, and holds the snapshot s1."""
    plan = replace(plan_of(1, ()), opening=(), rounds=(), image_on=(), snapshot_bytes=1 << 40)
    with applied(plan.geometry), seeds.small_steps():
        scenario = Scenario(plan)
        scenario._begin()
        scenario.calm()
        primary = scenario.world.primary()
        assert primary is not None
        seeds.take(primary, "s1")
        scenario.run(1.0)
        assert [_held(node) for node in scenario.world.nodes.values()] == [["s1"], ["s1"]]
        yield scenario


def _held(node: Node) -> list[str]:
    return [each.name for each in node.core.snapshots.keeper.index.snapshots if each.name]


@pytest.mark.parametrize("name", NODE_NAMES)
@pytest.mark.parametrize("peer_restarts", [False, True])
def test_deletion_that_only_the_peer_has_stored_is_finished(
    scenario: Scenario, name: str, peer_restarts: bool
) -> None:
    world = scenario.world
    node = world.nodes[name]
    peer = world.other(node)
    scenario.pause_clients(2.0)
    scenario.run(0.5)
    node.snapshots.hangs_until_s = world.clock.now_s + 1.5
    seeds.delete(node, "s1")
    scenario.run(1.0)
    assert (_held(node), _held(peer)) == (["s1"], [])

    node.crash()
    if peer_restarts:
        peer.crash()
    scenario.calm()

    assert (_held(node), _held(peer)) == ([], [])


@pytest.mark.parametrize(("failing", "code"), [((), ""), (("write",), "SNAPSHOT_FAILED")])
def test_deletion_is_promised_for_an_absent_peer_only_if_it_is_stored(
    scenario: Scenario, failing: tuple[str, ...], code: str
) -> None:
    world = scenario.world
    node = world.primary()
    peer = world.other(node)
    peer.crash()
    scenario.pause_clients(2.0)
    scenario.run(0.5)
    world.snapshots.excused.add(node.name)
    node.snapshots.place.failing.update(failing)
    verdicts = seeds.delete(node, "s1")
    scenario.run(1.0)
    assert [each.code for each in verdicts] == [code]

    node.crash()
    scenario.calm()

    assert _held(node) == _held(peer) == (["s1"] if code else [])


def test_target_of_a_stuck_rollback_stays_while_another_is_prepared(scenario: Scenario) -> None:
    node = scenario.world.primary()
    seeds.take(node, "s2")
    scenario.run(1.0)
    scenario.pause_clients(30.0)
    scenario.run(3.0)
    scenario.world.snapshots.excused.add(node.name)
    seeds.roll_back(node, "s1")
    scenario.run_until(1.0, lambda: bool(node.core.record.generation.rollback_to))
    node.snapshots.place.failing.add("read")
    scenario.run(1.0)
    node.snapshots.place.failing.clear()
    assert node.core.snapshots.rollback.status()["problem"]
    node.snapshots.hangs_until_s = scenario.world.clock.now_s + 1.5
    seeds.roll_back(node, "s2")

    verdicts = seeds.delete(node, "s1")
    scenario.run(0.5)

    assert [each.code for each in verdicts] == ["ROLLBACK_UNFINISHED"]
