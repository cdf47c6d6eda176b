"""The name of a snapshot that only an absent peer still holds, in a simulated pair."""

from __future__ import annotations

import pytest

from tests.sim import clock
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds
from tests.sim.snapshots.test_deleting import scenario  # noqa: F401

# The tests take the imported fixture as their argument.
# ruff: noqa: F811


def ids_of(node: Node) -> dict[str, int]:
    return {each.name: each.id for each in node.core.snapshots.index.snapshots if each.name}


@pytest.fixture
def alone(scenario: Scenario) -> Node:
    """The primary, which has given s1 up for lack of space while its peer is down."""
    world = scenario.world
    node = world.primary()
    world.other(node).crash()
    world.snapshots.excused.add(node.name)
    node.turn(lambda: node.core.snapshots.configure(1))
    scenario.run_until(60.0, lambda: node.serving and not ids_of(node))
    assert not ids_of(node)
    node.turn(lambda: node.core.snapshots.configure(1 << 40))
    scenario.run(10.0)
    return node


def take_again(scenario: Scenario, node: Node) -> int:
    verdicts = seeds.take(node, "s1")
    scenario.run_until(60.0, lambda: bool(verdicts))
    assert [each.code for each in verdicts] == [""]
    return ids_of(node)["s1"]


def test_its_deletion_frees_the_name_and_reaches_the_peer(scenario: Scenario, alone: Node) -> None:
    verdicts = seeds.delete(alone, "s1")
    scenario.run(1.0)
    assert [each.code for each in verdicts] == [""]
    later_id = take_again(scenario, alone)

    alone.crash()
    scenario.calm()

    assert ids_of(alone) == ids_of(scenario.world.other(alone)) == {"s1": later_id}


def test_a_later_snapshot_keeps_the_name_although_the_clock_has_stepped_back(
    scenario: Scenario, alone: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock, "WALL_CLOCK_ZERO_S", clock.WALL_CLOCK_ZERO_S - 3600)
    alone.crash()
    alone.start()
    scenario.run_until(60.0, lambda: alone.serving)
    later_id = take_again(scenario, alone)

    scenario.calm()

    assert ids_of(alone)["s1"] == ids_of(scenario.world.other(alone))["s1"] == later_id
