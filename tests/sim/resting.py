"""Seeds in which an idle volume rests: their plans, the supervisor's hints, and a drill.

While faults go on, a hint may be lost or false, so no checker of safety can depend on one.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, cast
from unittest import mock

from repl.core import rest
from tests.sim import failover
from tests.sim.actions import Values, action
from tests.sim.plan import Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

_LOOK_S = 0.25
#: The drill waits this long for the rest. Work in the background may keep a volume awake.
_FALL_ASLEEP_S = 20.0


def with_rest(plan: Plan) -> Plan:
    """Return the plan with settings that allow rest, and with idle times before its steps."""
    choice, rounds = random.Random(f"rest {plan.seed}"), []
    for steps in map(list, plan.rounds):
        for _ in range(len(steps) // 3):
            idle = Step("doze-off", "alpha", 3 * choice.random(), (choice.uniform(0.0, 8.0),))
            steps.insert(choice.randint(0, len(steps)), idle)
        rounds.append(tuple(steps))
    first, second = (replace(each, lease_s=max(each.lease_s, 2.0)) for each in plan.policies)
    return replace(plan, rests=True, policies=(first, second), rounds=tuple(rounds))


@contextlib.contextmanager
def soon(plan: Plan) -> Iterator[None]:
    """Let a volume rest after a short time, so that faults meet it at rest."""
    with mock.patch.object(rest, "REST_AFTER_S", 0.5 if plan.rests else rest.REST_AFTER_S):
        yield


def _rests(world: World) -> bool:
    return all(node.volume and node.core.is_resting for node in world.nodes.values())


@action("doze-off", lambda choice: (choice.uniform(0.0, 8.0),), own_seeds=True)
def doze_off(scenario: Scenario, _node: Node, values: Values) -> None:
    """The clients stop until the pair rests, if it does soon, and for a while longer."""
    scenario.heal()
    scenario.start_somebody(0)
    scenario.pause_clients(6.0)
    scenario.run_until(6.0, lambda: _rests(scenario.world))
    scenario.pause_clients(cast(float, values[0]) if _rests(scenario.world) else 0.0)


class Supervisors:
    """What the sentinels of all nodes tell the volume."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._choice = random.Random(f"hints {world.seed}")
        #: By node: since when its sentinel has heard nothing, and the process that was allowed.
        self._heard_s: dict[str, float] = {}
        self._allowed: dict[str, int] = {}
        self._look()

    def _look(self) -> None:
        world, now_s = self._world, self._world.clock.now_s
        world.clock.after(_LOOK_S, self._look)
        for node in world.nodes.values():
            other, network = world.other(node), world.network
            is_apart = network.cut or network.holds(node.name) or not other.has_daemon
            if not (is_apart or other.backlog.frozen):
                self._heard_s[node.name] = now_s
            if node.running and not node.stopping:
                self._tell(node, now_s - self._heard_s.get(node.name, 0.0))

    def _tell(self, node: Node, silent_s: float) -> None:
        if self._allowed.get(node.name) != node.incarnation:
            self._allowed[node.name] = node.incarnation
            node.later(0.0, lambda: node.core.rest.allow(True))
        is_late = silent_s >= node.policy.lease_s / 2 or _is_sick(node)
        if not self._world.sheltered and self._choice.random() < (0.9 if is_late else 0.02):
            is_late, silent_s = not is_late, self._choice.uniform(0.0, 5.0)
        if is_late and node.core.state.lease.is_excused:
            node.later(0.0, lambda: node.core.rest.on_hint(silent_s))


def _is_sick(node: Node) -> bool:
    return bool(node.held or node.health.fails_probes or node.health.delay_s or node.full)


def drill(scenario: Scenario, primary: Node, secondary: Node) -> None:
    """Let the pair rest. It must stay as it is, and then fail over in the usual time."""
    world, generation = scenario.world, primary.laws.record.generation
    scenario.pause_clients(_FALL_ASLEEP_S)
    scenario.run_until(_FALL_ASLEEP_S, lambda: _rests(world))
    scenario.pause_clients(rest.ROUND_S + 20)
    scenario.run(world.dice.world.uniform(0.0, rest.ROUND_S + 5))
    if primary.laws.record.generation.id != generation.id or not failover.is_ready(world):
        raise Violation(Rule.LIVENESS, "a rest has changed the pair")
    names = ("primary_loses_power", "primary_is_isolated", "secondary_loses_power")
    name = world.dice.world.choice((*names, "link_goes_silent"))
    world.say("world", f"at rest: {name}")
    failover.DRILLS[name](scenario, primary, secondary)
    scenario.pause_clients(0.0)
