"""Seeds in which nodes have the lane."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.sim.lane.habits import random_habits

if TYPE_CHECKING:
    from tests.sim.plan import Plan
    from tests.sim.world import World

_NODES = ("alpha", "beta", "gamma")
#: The share of the seeds whose load suits the lane. The others keep the load that they have drawn.
SUITED = 0.7


def with_lane(plan: Plan) -> Plan:
    """Give the lane to all nodes, or to all but one."""
    choice = random.Random(f"lane {plan.seed}")
    without = choice.choice(("", "", "", "", *_NODES))
    plan = replace(
        plan,
        lanes=tuple(name for name in _NODES if name != without),
        geometry=replace(plan.geometry, lane_age_ms=choice.choice((10, 100, 500))),
    )
    if choice.random() >= SUITED:
        return plan
    geometry = replace(plan.geometry, hot_extents_max=choice.choice((12, 40, 40)))
    trim = choice.choice((0.01, 0.01, 0.15))
    load = replace(plan.load, aligned=0.95, trim=trim, zero=0.005, read=0.2)
    return replace(plan, load=load, geometry=geometry)


def enable(world: World, plan: Plan) -> None:
    for name in plan.lanes:
        if name in world.every:
            world.every[name].lane_habits = random_habits(world.dice.lane)


def share_of(counts: Counter[str]) -> float:
    """Return the share of the requests and WRITE frames that the lane has carried to their end."""
    return counts["carried"] / max(1, counts["carried"] + counts["recalled"] + counts["declined"])
