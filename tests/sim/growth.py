"""Seeds in which the volume grows: their plans, their faults, and what must hold at their end."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from repl.core.model.growth import GrowOrder
from repl.core.model.states import Phase
from tests.sim import actions
from tests.sim.actions import ACTIONS, Values, action
from tests.sim.disk import SECTOR_BYTES
from tests.sim.growth_work import order
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: The faults that a step may aim at the middle of a grow.
STRIKES = ("crash", "power", "fuse", "power-both", "cut", "stop", "switch", "burst", "grow")
#: How long a grow may take once all is well.
GROW_S = 30.0
MIB = 1 << 20


def with_growth(plan: Plan) -> Plan:
    """Return the plan with a volume that begins small, and with grows among its steps."""
    choice = random.Random(f"growth {plan.seed}")
    size_bytes = max(plan.geometry.size_bytes, 3 * MIB)
    first_bytes = size_bytes // 3 // SECTOR_BYTES * SECTOR_BYTES
    geometry = replace(
        plan.geometry,
        size_bytes=size_bytes,
        first_bytes=first_bytes,
        coarse_from_bytes=choice.randrange(first_bytes, (first_bytes + size_bytes) // 2),
        block_shift=min(plan.geometry.block_shift, 13),
    )
    # Old data has many grows refused, so half of the seeds go without it.
    has_old_data, rounds = plan.seed % 2 == 1, []
    for steps in map(list, plan.rounds):
        for _ in range(choice.randint(2, 5)):
            name = choice.choice(("grow", "grow", "grow", "no-room"))
            wait_s = choice.choice((0.0, 0.001, 0.01, 0.05, 0.5, 3.0)) * choice.random()
            group = [Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))]
            if has_old_data:
                group = _with_old_data(group[0], choice)
            if choice.random() < 0.5:
                strike = choice.choice(STRIKES)
                values = ACTIONS[strike].draw(choice)
                group.append(Step(strike, choice.choice(NODE_NAMES), choice.random(), values))
            place = choice.randint(0, len(steps))
            steps[place:place] = group
        rounds.append((*_unconfirmed(choice), *steps) if has_old_data else tuple(steps))
    return replace(plan, geometry=geometry, rounds=tuple(rounds), image_on=())


def _unconfirmed(choice: random.Random) -> list[Step]:
    """Return grows without a confirmation for a node with old data: beside it, and without it."""
    leader, holder = choice.sample(NODE_NAMES, 2)
    return [
        Step("old-data", holder, 0.0, (0.0,)),
        Step("grow", leader, 3.0, (0.002, leader)),
        Step("crash", holder, 0.0, ()),
        Step("grow", leader, 3.0, (0.002, "")),
    ]


def _with_old_data(step: Step, choice: random.Random) -> list[Step]:
    """Return the step, perhaps after data behind a node's end, and perhaps with a confirmation."""
    if step.action == "grow":
        nodes = choice.choice(("", "", *NODE_NAMES, " ".join(NODE_NAMES)))
        step = replace(step, values=(step.values[0], nodes))
    holder = choice.choice(NODE_NAMES)
    names = choice.choice(((), ("old-data",), ("old-data",), ("crash", "old-data")))
    return [*(Step(name, holder, 0.0, ACTIONS[name].draw(choice)) for name in names), step]


@action("grow", lambda choice: (choice.choice((0.0, 0.002, 0.05, 0.15)), ""), own_seeds=True)
def grow(scenario: Scenario, node: Node, values: Values) -> None:
    """`replctl volume grow`, by this part of the largest size, and confirmed for these nodes."""
    if node.running and not node.stopping:
        most_bytes = scenario.plan.geometry.size_bytes
        more_bytes = int(most_bytes * cast(float, values[0])) // SECTOR_BYTES * SECTOR_BYTES
        size_bytes = min(node.core.served_bytes + more_bytes, most_bytes)
        names = (scenario.world.at(place).name for place in cast(str, values[1]).split())
        order(node, GrowOrder(size_bytes, frozenset(names)))


@action("old-data", lambda choice: (choice.choice((0.0, 0.0, 0.04, 0.2)),), own_seeds=True)
def old_data(scenario: Scenario, node: Node, values: Values) -> None:
    """Another program writes this far behind the volume's end, unless a grow is under way there."""
    world, most_bytes = scenario.world, scenario.plan.geometry.size_bytes
    if node.running:
        is_apart = node.core.state.peers[node.peer].phase is Phase.DOWN
        if not (is_apart or world.established()):
            return
        for each in (node,) if is_apart else world.nodes.values():
            if each.core.parts.growth.status() is not None:
                return
    gap_bytes = int(most_bytes * cast(float, values[0])) // SECTOR_BYTES * SECTOR_BYTES
    if (place := node.stored_facts().size_bytes + gap_bytes) < most_bytes:
        node.say(f"gets data at {place}, behind the volume's end")
        node.data.old_sectors[place] = False


@action("no-room", lambda choice: (choice.choice((0.5, 3.0, 10.0)),), own_seeds=True)
def no_room(scenario: Scenario, node: Node, values: Values) -> None:
    """For a while, this node's backing cannot become larger."""
    scenario.world.fault(node.name, "has no room to grow")
    node.has_no_room = True
    scenario.world.clock.after(cast(float, values[0]), lambda: setattr(node, "has_no_room", False))


def drill(scenario: Scenario) -> None:
    """All is well: grow to the largest size under load. The peers must stay connected."""
    world, size_bytes = scenario.world, scenario.plan.geometry.size_bytes
    nodes = list(world.replicas.values())
    scenario.run_until(actions.CONTACT_S * 3, lambda: not any(n.has_no_room for n in nodes))
    if not world.established():
        return

    def connections() -> list[int]:
        return [node.core.state.peers[node.peer].connection_number for node in nodes]

    before = connections()
    holders = frozenset(node.name for node in nodes if node.data.old_sectors)
    # Only a primary reaches all of three replicas. The supervisor passes the command on to it.
    leader = world.dice.world.choice(nodes) if world.trio is None else world.primary()
    verdicts = order(leader, GrowOrder(size_bytes, holders))
    scenario.run_until(GROW_S, lambda: bool(verdicts))
    scenario.run(0.5)
    served = [node.core.served_bytes for node in nodes]
    if not (verdicts and verdicts[0].ok) or set(served) != {size_bytes} or connections() != before:
        text = f"a grow to {size_bytes} ends with {verdicts}, and the sizes {served}"
        raise Violation(Rule.SIZE, f"{text}; connections {before} became {connections()}")
