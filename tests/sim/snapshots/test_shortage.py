"""Shortages of the snapshots' jobs, in a simulated pair without other faults."""

from __future__ import annotations

import pytest

from repl.core.snapshots.keeper import HANG_S
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds
from tests.sim.snapshots.test_deleting import scenario  # noqa: F401

# The tests take the imported fixture as their argument.
# ruff: noqa: F811

ERROR = "1.delta: Too many open files"


def held(node: Node) -> list[str]:
    return [each.name for each in node.core.snapshots.index.snapshots if each.name]


def restart_with_waiting_load(scenario: Scenario) -> Node:
    """Restart an idle secondary, whose load then waits for the end of a shortage."""
    node = scenario.world.other(scenario.world.primary())
    scenario.pause_clients(4 * HANG_S)
    scenario.run(HANG_S)
    node.crash()
    node.snapshots.hangs_until_s = scenario.world.clock.now_s + 2 * HANG_S
    node.start()
    node.turn(lambda: node.core.snapshots.set_shortage(ERROR))
    return node


@pytest.mark.parametrize("error", ["EMFILE", "ENOMEM", "EACCES"])
def test_saves_and_a_load_outlast_a_shortage(scenario: Scenario, error: str) -> None:
    for node in scenario.world.nodes.values():
        seeds.snapshots_short(scenario, node, (error, 100))
    scenario.run(3.0)
    node.crash()
    seeds.snapshots_short(scenario, node, (error, 100))
    node.start()
    scenario.calm()
    scenario.world.snapshots.check()
    for node in scenario.world.nodes.values():
        assert (held(node), node.snapshots.place.short_calls) == (["s1"], 0)


def test_a_declined_deletion_is_repeated(scenario: Scenario) -> None:
    primary = scenario.world.primary()
    seeds.take(primary, "s2")
    scenario.pause_clients(30.0)
    scenario.run(5.0)
    seeds.snapshots_short(scenario, primary, ("EMFILE", 3))
    verdicts = seeds.delete(primary, "s1")
    scenario.run(0.5)
    assert held(primary) == ["s1", "s2"]
    scenario.run_until(10.0, lambda: bool(verdicts))
    assert verdicts[0].ok and held(primary) == ["s2"]


def test_a_load_may_wait_for_as_long_as_no_write_does(scenario: Scenario) -> None:
    node = restart_with_waiting_load(scenario)
    scenario.run(2 * HANG_S + 2.0)
    assert held(node) == ["s1"] and not node.core.snapshots.keeper.losses


def test_a_node_that_is_to_keep_no_snapshots_does_not_wait(scenario: Scenario) -> None:
    node = restart_with_waiting_load(scenario)
    scenario.world.snapshots.excused.add(node.name)
    node.turn(lambda: node.core.snapshots.configure(0))
    scenario.run(2.0)
    assert not node.core.record.snapshots_id
    assert ERROR in node.core.snapshots.keeper.last_loss.why
