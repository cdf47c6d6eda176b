"""Seeds in which devices of other nodes acquire the volume, and take it from each other.

In the plan's second round, such devices are the only clients.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.model.holder import Hold, Ticket
from repl.core.model.verdict import Verdict
from tests.sim.client import Client, Load
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import WRITES, Ledger, Op, OpKind
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.plan import Plan, Step
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

NAMES = ("gamma", "delta")


def with_holders(plan: Plan) -> Plan:
    return replace(plan, holders=True)


class Device(Client):
    """One attachment. Like a kernel, it caches what it wrote, and overlaps no write in flight."""

    def __init__(self, world: World, load: Load, granter: Node) -> None:
        super().__init__(world, replace(load, resend=True, roams=True, rides=0.0))
        record = granter.core.record
        self.ticket = Ticket(record.hold, record.volume_id, record.generation.counter)
        self.line = granter.ledger
        #: A later command has ended its hold.
        self.is_fenced = False
        self.has_failed = False
        self._cache: dict[int, bytes] = {}

    def _is_taken_by(self, node: Node) -> bool:
        if self.has_failed or not node.serving:
            return False
        verdict = node.core.holding.judge_client(self.ticket)
        if verdict.code == "HOLD_LOST":
            self.world.say(self.ticket.hold.node, f"fails: {verdict.reason}")
            self.has_failed = True
            self._unacknowledged.clear()
            self.stop()
        return verdict.ok

    def attach_to(self, node: Node) -> None:
        if self.has_failed:
            return  # at the other one of two primaries
        image, name = node.data.image, self.ticket.hold
        for offset, cached in self._cache.items():
            if image[offset : offset + SECTOR_BYTES] != cached:
                text = f"{name} reconnects to {node.name}, which differs from its cache at {offset}"
                raise Violation(Rule.HOLDER, text)
        self.ticket = replace(self.ticket, counter=node.core.record.generation.counter)
        super().attach_to(node)

    def _random_op(self) -> Op:
        op = super()._random_op()
        if op.kind not in WRITES:
            return op
        end = op.offset + op.length
        if any(it.offset < end and op.offset < it.offset + it.length for it in self.in_flight):
            return Op(op.number, OpKind.READ, op.offset, op.length, False)
        for offset in range(op.offset, end, SECTOR_BYTES):
            self._cache.pop(offset, None)
        return op

    def answered(self, op: Op) -> None:
        if op.kind in WRITES and self.is_fenced and op.ledger is self.line:
            raise Violation(Rule.HOLDER, f"{op} of the former holder {self.ticket.hold} has landed")
        for place in range(0, len(op.payload) if op.acked else 0, SECTOR_BYTES):
            self._cache[op.offset + place] = op.payload[place : place + SECTOR_BYTES]
        super().answered(op)


class Holders:
    """Gives the commands, and checks each grant."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = scenario.world
        self._choice = random.Random(f"holders {scenario.plan.seed}")
        self._grants: list[tuple[Ledger, Hold]] = []
        self.devices: list[Device] = []
        self._round = 0

    def command(
        self, node: Node, action: actions.Acquire | actions.Release | actions.Fence
    ) -> list[Verdict]:
        """Give a command. Its verdict is added to the result."""
        verdicts: list[Verdict] = []

        def answered(verdict: Verdict) -> None:
            verdicts.append(verdict)
            if verdict.ok:
                hold = node.core.record.hold
                if isinstance(action, actions.Fence) and hold.node == action.hold.node:
                    raise Violation(Rule.HOLDER, f"a fence is confirmed beside {hold}")
                self._on_granted(node)

        node.say(f"is told: {action}")
        node.command(action, answered)
        return verdicts

    def _on_granted(self, node: Node) -> None:
        record, other = node.core.record, self._world.other(node)
        hold = record.hold
        if other.node_id in record.generation.members and other.ledger is node.ledger:
            theirs = other.stored_facts()
            stored = theirs.generation.holder_number if theirs.lineage else 0
            if stored < hold.number and not theirs.inconsistent and theirs.lineage:
                raise Violation(Rule.HOLDER, f"{hold} is granted before {other.name} has stored it")
        for device in self.devices:
            if device.ticket.hold != hold and device.line is node.ledger:
                device.is_fenced = True
                if any(op.owner is device for op in node.client_port.writes):
                    raise Violation(Rule.HOLDER, f"{hold} is granted before a drain")
        earlier = [each for line, each in self._grants if line is node.ledger]
        if not hold.node or earlier[-1:] == [hold]:
            return
        if any(each.number >= hold.number for each in earlier):
            raise Violation(Rule.HOLDER, f"{hold} is granted after {earlier[-1]}")
        self._grants.append((node.ledger, hold))
        if hold.node in NAMES and not any(
            each.ticket.hold.node == hold.node and each.active for each in self.devices
        ):
            self._attach(node)

    def _attach(self, node: Node) -> None:
        device = Device(self._world, self._scenario.plan.load, node)
        self.devices.append(device)
        self._scenario.clients.append(device)
        self._world.clock.after(0.0, device.start)

    def _meddle(self, number: int) -> None:
        choice, world = self._choice, self._world
        if number != self._round:
            return
        world.clock.after(choice.choice((0.05, 1.0, 6.0)), lambda: self._meddle(number))
        nodes = [node for node in world.nodes.values() if node.serving]
        if not nodes:
            return
        node, name = choice.choice(nodes), choice.choice(NAMES)
        record = node.core.record
        if (dice := choice.random()) < 0.15:
            meant = record.hold.node if record.hold.node in NAMES else name
            fence = actions.Fence(record.volume_id, Hold(meant, record.hold.number))
            self.command(node, fence if dice < 0.1 else actions.Release(name))
            return
        has_device = any(each.ticket.hold.node == name and each.active for each in self.devices)
        stale = 0 if has_device or record.hold.node != name else record.hold.number
        self.command(node, actions.Acquire(name, choice.random() < 0.4, stale))

    def dismiss_clients(self) -> list[Client]:
        """End the ordinary clients, and return them."""
        scenario = self._scenario
        others = list(scenario.clients)
        for client in others:
            client.stop()
        scenario.run_until(60.0, lambda: all(client.idle for client in others))
        for client in others:
            client.leave()
        scenario.clients.clear()
        return others

    def play(self, steps: tuple[Step, ...]) -> None:
        scenario = self._scenario
        others = self.dismiss_clients()
        scenario.has_devices = True
        self._meddle(self._round)
        scenario.run(0.3)
        scenario._faults(steps)
        self._round += 1
        self._release()
        scenario.clients[:], scenario.has_devices = others, False

    def _release(self) -> None:
        """Let the devices meet the healed pair. Then end the hold, after which each must fail."""
        scenario, world = self._scenario, self._world
        for _ in range(20):
            scenario.settle()
            scenario.run(1.0)
            if (node := world.primary()) is not None:
                verdicts = self.command(node, actions.Release(node.core.record.hold.node))
                scenario.run(2.0)
                if verdicts and verdicts[0].ok and all(each.has_failed for each in self.devices):
                    self.devices.clear()
                    return
        raise Violation(Rule.CONVERGENCE, "the hold does not end, or a device outlives it")
