"""Seeds that end with crashes under wide intents, each combined with a fault of a disk.

- Cold blocks are flipped or unreadable, and one node crashes. No resync touches them.
- The backing of the crashed node is blanked or rolled back. It is no source, and ends equal.
- A sector is unreadable, and both nodes crash. The other node supplies it.
- A verify has listed a block, and both nodes crash. It is left alone, or kept for an undo.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core.model.verify_jobs import VerifyOrder
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.ledger import Op, OpKind
from tests.sim.verifying import seeds as verifying
from tests.sim.verifying.damage import Mark
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.plan import Plan
    from tests.sim.scenario import Scenario

#: How long a batch of writes may take.
WRITES_S = 30.0


def with_tampering(plan: Plan) -> Plan:
    """Return the plan with these drills, and with intents that widen soon."""
    geometry = replace(plan.geometry, scatter_commits=2)
    return replace(plan, geometry=geometry, rounds_wanted=1, sick_disks=True)


class Drill:
    """The episodes of one seed. Each begins and ends with all replicas in sync."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = scenario.world
        self._choice = random.Random(f"sick disks {scenario.plan.seed}")

    def run(self) -> None:
        scenario, has_marks = self._scenario, self._scenario.plan.verifies
        episodes = [self._rot, self._tamper, self._tamper, self._both_crash]
        for episode in episodes if has_marks else episodes[1:3]:
            for client in scenario.clients:
                client.stop()
            for node in self._world.every.values() if has_marks else ():
                scenario.damage.marks(node).clear()
                scenario.damage.on_marks_changed()
            episode(self._choice.choice(list(self._world.replicas.values())))
            for node in self._world.replicas.values():
                if not node.running:
                    node.start()
            for client in scenario.clients:
                client.start()
            scenario.calm()
            if has_marks:
                scenario.bad_sectors.must_mend = False
                scenario.damage.guards_listed = scenario.damage.must_spare = False

    # Episodes.

    def _rot(self, victim: Node) -> None:
        for node in self._world.replicas.values():
            self._plant(node, self._choice.choice(list(Mark)))
        self._scatter()
        self._kill(victim)
        self._scenario.run(self._choice.choice((0.0, 0.5, 6.0)))

    def _tamper(self, victim: Node) -> None:
        world, choice = self._world, self._choice
        self._scatter()
        self._scenario.run(choice.choice((0.0, 3.0)))
        older = victim.data.durable(0, victim.data.size_bytes)
        self._scatter()
        self._kill(victim)
        size_bytes = victim.stored_facts().size_bytes
        is_blanked = choice.random() < 0.4
        world.fault(victim.name, "its backing is " + ("blanked" if is_blanked else "rolled back"))
        victim.data.sync()
        victim.data.write(0, bytes(size_bytes) if is_blanked else older[:size_bytes])
        victim.data.sync()
        victim.is_tampered = True
        if victim.snapshots is not None:
            world.snapshots.tampered.add(victim.name)
        if victim.digests is not None:
            self._scenario.digests.on_tampered(victim)
        world.copy_lost(victim)
        self._scenario.run(choice.choice((0.0, 0.5, 6.0)))

    def _both_crash(self, victim: Node) -> None:
        scenario, world, choice = self._scenario, self._world, self._choice
        self._plant(victim, Mark.FLIPPED)
        for node in world.replicas.values():
            verifying.stop_verify(scenario, node, ())
        scenario.damage.preparation_s = (0.002,)
        scenario.run(2.0)
        verifying.run_order(scenario, [victim], VerifyOrder())
        scenario.run(0.1)
        self._plant(victim, Mark.BAD)
        self._scatter()
        loses_power = [choice.random() < 0.5 for _ in world.nodes]
        for node, has_lost in zip(world.nodes.values(), loses_power, strict=True):
            self._kill(node, has_lost)
        scenario.bad_sectors.must_mend = scenario.damage.guards_listed = True
        scenario.damage.must_spare = len(set(loses_power)) == 1

    # Steps.

    def _blocks(self) -> range:
        return range(
            min(node.core.served_bytes for node in self._world.replicas.values()) // BLOCK_BYTES
        )

    def _is_reserved(self, block: int) -> bool:
        """Whether the drill never writes there. The unit is at least a block of the bitmaps."""
        return block // 16 % 3 == 0

    def _plant(self, node: Node, mark: Mark) -> None:
        written, damage = self._world.exactness.written, self._scenario.damage
        taken = {
            at // BLOCK_BYTES for each in self._world.replicas.values() for at in damage.marks(each)
        }
        cold = [
            block
            for block in self._blocks()
            if self._is_reserved(block)
            and block not in taken
            and written.isdisjoint(range(block - block % 16, block - block % 16 + 16))
        ]
        for block in self._choice.sample(cold, min(3, len(cold))):
            node.say(f"byte {block * BLOCK_BYTES} is {mark.value}")
            node.data.allocated[block] = 1
            damage.plant(node, block * BLOCK_BYTES, mark)

    def _scatter(self) -> None:
        """Write single blocks all over the volume. The last ones are still in flight."""
        scenario, world, choice = self._scenario, self._world, self._choice
        primary = world.primary()
        if primary is None or not primary.serving:
            raise Violation(Rule.CONVERGENCE, "no node serves a pair that is in sync")
        client = Client(world, replace(scenario.plan.load, rides=0.0, resend=False))
        client.attach_to(primary)
        blocks = [block for block in self._blocks() if not self._is_reserved(block)]
        for batch in range(choice.choice((3, 8))):
            scenario.run_until(WRITES_S, lambda: client.idle)
            if batch and choice.random() < 0.4:
                client.submit(Op(world.next_version(), OpKind.FLUSH, 0, 0, False))
            for block in choice.sample(blocks, 4):
                if client.node is not None:
                    offset = block * BLOCK_BYTES
                    client.submit(
                        Op(world.next_version(), OpKind.WRITE, offset, BLOCK_BYTES, False)
                    )
        scenario.run(choice.choice((0.0, 0.001, 0.004, 0.03)))
        client.leave()

    def _kill(self, node: Node, loses_power: bool | None = None) -> None:
        if self._choice.random() < 0.5 if loses_power is None else loses_power:
            self._world.fault(node.name, "is cut off from power")
            node.lose_power(self._choice.choice(list(Loss)), self._world.dice.disks)
        else:
            self._world.fault(node.name, "crashes")
            node.crash()
