"""The rank of snapshots that the nodes of a simulated pair have taken while they were apart."""

from __future__ import annotations

from repl.core.membership.promotion import PromoteRequest
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds
from tests.sim.snapshots.test_deleting import scenario  # noqa: F401

# The test takes the imported fixture as its argument.
# ruff: noqa: F811


def test_a_snapshot_ranks_above_earlier_ones_that_its_node_has_missed(scenario: Scenario) -> None:
    world = scenario.world
    first = world.primary()
    second = world.other(first)
    second.crash()
    for name in ("s2", "s3"):
        scenario.run(10.0)
        seeds.take(first, name)
    scenario.run(10.0)
    missed = first.core.snapshots.index.snapshots[-1]
    first.crash()
    second.start()
    scenario.run(10.0)
    world.promote(second, PromoteRequest(lose_data=True))
    scenario.run_until(60.0, lambda: second.serving)
    seeds.take(second, "s4")
    scenario.run(10.0)

    later = second.core.snapshots.index.snapshots[-1]
    assert (missed.name, later.name) == ("s3", "s4")
    assert later.rank > missed.rank
