"""Seeds in which an operator accepts the volumes of a group, which gives each the action `Mark`.

A granted mark retires the former fork. If that came back, the group's services could start on it.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from repl.core import actions as commands
from repl.core.model.record import VolumeRecord
from repl.core.model.verdict import Verdict
from tests.sim.actions import ACTIONS, Values, action
from tests.sim.plan import AIM_ROWS, NODE_NAMES, Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.ledger import Ledger
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

#: What may strike while a mark is stored, or just after it.
_FAULTS = ("crash", "power", "power-both", "fuse", "cut", "demote", "switch", "full-resync")


class Fork(NamedTuple):
    """What `repl.api.groups.fork_of` puts together."""

    line_id: int
    overwrite_id: int

    @classmethod
    def of(cls, record: VolumeRecord) -> Fork:
        return cls(record.line.id, record.generation.overwrite_id)


def with_marks(plan: Plan) -> Plan:
    """Return the plan with marks: aimed at states, beside its own steps, and before a fault."""
    choice, rounds = random.Random(f"marks {plan.seed}"), []

    def soon_s() -> float:
        return choice.choice((0.0, 0.005, 0.03, 0.2, 1.0)) * choice.random()

    for steps in map(list, plan.rounds):
        for _ in range(max(3, len(steps) // 3)):
            added = [Step("mark", "alpha", soon_s())]
            if choice.random() < 0.3:
                name = choice.choice(_FAULTS)
                values = ACTIONS[name].draw(choice)
                added.append(Step(name, choice.choice(NODE_NAMES), choice.random(), values))
            place = choice.randint(0, len(steps))
            steps[place:place] = added
        rows = choice.sample(range(len(AIM_ROWS)), 4)
        aims = [Step("aim", "", 0.0, (row, "mark", soon_s())) for row in rows]
        rounds.append((*aims, *steps))
    return replace(plan, marks=True, rounds=tuple(rounds))


@action("mark", own_seeds=True)
def mark(scenario: Scenario, _node: Node, _values: Values) -> None:
    """`replctl services start` after a fork of any volume of the group."""
    primary = scenario.world.primary()
    if primary is not None and not primary.stopping:
        scenario.marks.give(primary)


class Marks:
    """Gives the marks, and checks that no node serves a retired fork again."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: Each with the generations that the nodes had then. A replaced primary still has its own.
        self._retired: list[tuple[Ledger, Fork, set[int]]] = []
        world.allows_marks = True
        world.on_change.append(self._check_served)

    def give(self, node: Node) -> None:
        former = Fork.of(node.core.record)

        def answered(verdict: Verdict) -> None:
            node.say(f"mark: {verdict.code or 'granted'}")
            if verdict.ok:
                self._check_stored(node, former)
                running = (each for each in self._world.every.values() if each.running)
                known = (each.core.record for each in running if each.core.record.lineage)
                self._retired.append((node.ledger, former, {it.generation.id for it in known}))

        node.say("is told to mark")
        node.command(commands.Mark(), answered)

    def _check_stored(self, node: Node, former: Fork) -> None:
        members = node.core.record.generation.members
        for each in self._world.every.values():
            if each.node_id not in members or each.ledger is not node.ledger:
                continue
            stored = each.stored_facts()
            if stored.lineage and not stored.inconsistent and Fork.of(stored) == former:
                raise Violation(Rule.LINEAGE, f"a mark is granted before {each.name} has stored it")

    def _check_served(self) -> None:
        for node in self._world.every.values():
            if not node.serving:
                continue
            record = node.core.record
            for ledger, fork, known in self._retired:
                is_back = node.ledger is ledger and Fork.of(record) == fork
                if is_back and record.generation.id not in known:
                    raise Violation(Rule.LINEAGE, f"{node.name} serves the fork from before a mark")
