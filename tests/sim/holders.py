"""Seeds in which devices of other nodes acquire the volume, and take it from each other.

In the plan's second round, such devices are the only clients. With migrations, a device also joins
another one, and both write until one of them leaves.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.model.holder import Hold, Holds, Ticket
from repl.core.model.verdict import Verdict
from repl.messages.fences import fence_of
from tests.sim.client import Client, Load
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import WRITES, Ledger, Op, OpKind
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from repl.core.parts import Parts
    from tests.sim.node import Node
    from tests.sim.plan import Plan, Step
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

NAMES = ("gamma", "delta")
#: With a third node, a command can meet two other holders.
MIGRATION_NAMES = (*NAMES, "epsilon")

Command = actions.Acquire | actions.Release | actions.Fence


def with_holders(plan: Plan) -> Plan:
    return replace(plan, holders=True)


def with_migrations(plan: Plan) -> Plan:
    return replace(plan, holders=True, migrations=True)


class Device(Client):
    """One attachment. Like a kernel, it caches what it wrote, and overlaps no write in flight."""

    def __init__(self, world: World, load: Load, granter: Node, hold: Hold) -> None:
        super().__init__(world, replace(load, resend=True, roams=True, rides=0.0))
        record = granter.core.record
        self.ticket = Ticket(hold, record.volume_id, record.generation.counter)
        self.holder = hold.node
        self.line = granter.ledger
        #: A later command has ended its hold.
        self.is_fenced = False
        self.has_failed = False
        #: The devices that have held the volume beside it. They may overwrite what it has cached.
        self.partners: list[Device] = []
        #: How often a node has closed its connection.
        self.closures = 0
        self._written: set[int] = set()
        self._cache: dict[int, bytes] = {}

    def detached(self) -> None:
        self.closures += 1
        super().detached()

    def leave(self, noticed_s: float | None = None) -> None:
        closures = self.closures
        super().leave(noticed_s)
        self.closures = closures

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
            if any(offset in partner._written for partner in self.partners):
                continue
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
            self._written.add(offset)
        return op

    def answered(self, op: Op) -> None:
        if op.kind in WRITES and self.is_fenced and op.ledger is self.line:
            raise Violation(Rule.HOLDER, f"{op} of the former holder {self.ticket.hold} has landed")
        for place in range(0, len(op.payload) if op.acked else 0, SECTOR_BYTES):
            self._cache[op.offset + place] = op.payload[place : place + SECTOR_BYTES]
        super().answered(op)


class Watched:
    """A command that notes what it finds when it reaches the core."""

    def __init__(self, action: Command, node: Node, devices: list[Device]) -> None:
        self.action = action
        self._node = node
        self._devices = devices
        self.before = Holds()
        #: The devices that were connected to the node, each with its `closures`.
        self.connected: dict[Device, int] = {}

    def apply(self, parts: Parts, number: int) -> None:
        self.before = parts.state.record.holds
        self.connected = {each: each.closures for each in self._devices if each.node is self._node}
        self.action.apply(parts, number)

    def check_outcome(self, after: Holds) -> None:
        """Check that a granted command has ended the holds that it should, and no other."""
        action = self.action
        node = action.hold.node if isinstance(action, actions.Fence) else action.node
        others_before = [hold for hold in self.before.current if hold.node != node]
        others_after = [hold for hold in after.current if hold.node not in (node, fence_of(node))]
        own = self.before.of(node)
        if isinstance(action, actions.Release) and own and action.only not in (0, own.number):
            is_right = after == self.before
        elif not isinstance(action, actions.Acquire):
            kept = [hold for hold in others_before if hold.node != fence_of(node)]
            is_right = node not in after.nodes and others_after == kept
        elif action.beside:
            is_joined = [hold.node for hold in others_before] == [action.beside]
            is_right = is_joined and node in after.nodes and others_after == others_before
        else:
            is_right = after.nodes == [node] and (action.force or not others_before)
        if not is_right:
            raise Violation(Rule.HOLDER, f"{action} has made {after} of {self.before}")

    def check_connections(self, after: Holds) -> None:
        """Check that a device whose hold goes on was not disconnected by the command."""
        for device, closures in self.connected.items():
            if device.ticket.hold in after.current and device.closures != closures:
                text = f"{self.action} has closed the connection of {device.ticket.hold}"
                raise Violation(Rule.HOLDER, text)


class Holders:
    """Gives the commands, and checks each grant."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = scenario.world
        self._choice = random.Random(f"holders {scenario.plan.seed}")
        self._grants: list[tuple[Ledger, Hold]] = []
        self.devices: list[Device] = []
        self._round = 0

    def command(self, node: Node, action: Command) -> list[Verdict]:
        """Give a command. Its verdict is added to the result."""
        verdicts: list[Verdict] = []
        watched = Watched(action, node, self.devices)

        def answered(verdict: Verdict) -> None:
            verdicts.append(verdict)
            if verdict.ok:
                holds = node.core.record.holds
                watched.check_outcome(holds)
                watched.check_connections(holds)
                self._check_stored(node, watched.before)
                self._fence_devices(node)
                if holds.current:
                    self._on_granted(node, holds.current[-1])

        node.say(f"is told: {action}")
        node.command(watched, answered)
        return verdicts

    def _check_stored(self, node: Node, before: Holds) -> None:
        """Check that the other member, which could be promoted now, has stored the change."""
        record = node.core.record
        holds = record.holds
        other = self._world.other(node)
        if other.node_id not in record.generation.members or other.ledger is not node.ledger:
            return
        theirs = other.stored_facts()
        if theirs.inconsistent or not theirs.lineage:
            return
        ended = set(before.current).difference(holds.current)
        is_behind = theirs.holds.last_number < holds.last_number
        if is_behind or ended.intersection(theirs.holds.current):
            raise Violation(Rule.HOLDER, f"{holds} is granted before {other.name} has stored it")

    def _fence_devices(self, node: Node) -> None:
        """From now on, no write may land from a device whose hold has ended."""
        holds = node.core.record.holds
        for device in self.devices:
            if device.ticket.hold not in holds.current and device.line is node.ledger:
                device.is_fenced = True
                if any(op.owner is device for op in node.client_port.writes):
                    raise Violation(Rule.HOLDER, f"{holds} is granted before a drain")

    def _on_granted(self, node: Node, newest: Hold) -> None:
        """Check the number of a new hold, and give it a device."""
        earlier = [each for line, each in self._grants if line is node.ledger]
        holds = node.core.record.holds
        if earlier[-1:] == [newest] or (holds.was_shared and newest in earlier):
            return
        is_newest = newest.number == holds.last_number
        if is_newest and any(each.number >= newest.number for each in earlier):
            raise Violation(Rule.HOLDER, f"{newest} is granted after {earlier[-1]}")
        self._grants.append((node.ledger, newest))
        if self._scenario.plan.migrations:
            has_device = any(each.ticket.hold == newest and each.active for each in self.devices)
        else:
            has_device = self._has_device(newest.node)
        if newest.node in MIGRATION_NAMES and not has_device:
            self._attach(node, newest)

    def _has_device(self, name: str) -> bool:
        return any(each.holder == name and each.active for each in self.devices)

    def _attach(self, node: Node, hold: Hold) -> None:
        device = Device(self._world, self._scenario.plan.load, node, hold)
        for other in self.devices:
            if other.ticket.hold in node.core.record.holds.current:
                other.partners.append(device)
                device.partners.append(other)
        self.devices.append(device)
        self._scenario.clients.append(device)
        self._world.clock.after(0.0, device.start)

    def _meddle(self, number: int) -> None:
        choice, world = self._choice, self._world
        if number != self._round:
            return
        pauses_s = (0.05, 0.3, 1.0, 2.0) if self._scenario.plan.migrations else (0.05, 1.0, 6.0)
        world.clock.after(choice.choice(pauses_s), lambda: self._meddle(number))
        nodes = [node for node in world.nodes.values() if node.serving]
        if not nodes:
            return
        if self._scenario.plan.migrations:
            node = choice.choice(nodes)
            self.command(node, self._step_of_migration(node))
            return
        node, name = choice.choice(nodes), choice.choice(NAMES)
        record = node.core.record
        if (dice := choice.random()) < 0.15:
            meant = record.hold.node if record.hold.node in NAMES else name
            fence = actions.Fence(record.volume_id, Hold(meant, record.hold.number))
            self.command(node, fence if dice < 0.1 else actions.Release(name))
            return
        stale = self._stale(name, record.holds)
        self.command(node, actions.Acquire(name, choice.random() < 0.4, stale))

    def _stale(self, name: str, holds: Holds) -> int:
        """Return the number of a hold whose device is gone, or 0."""
        own = holds.of(name)
        return 0 if own is None or self._has_device(name) else own.number

    def _step_of_migration(self, node: Node) -> Command:
        """Draw a command. Most are the next step of a migration, and the others interfere."""
        choice = self._choice
        record = node.core.record
        holds = record.holds
        name = choice.choice(MIGRATION_NAMES)
        holder = choice.choice(holds.current) if holds.current else Hold(name)
        stale = self._stale(name, holds)
        dice = choice.random()
        if dice < 0.15 or holder.node not in MIGRATION_NAMES or not holds.current:
            return actions.Acquire(name, choice.random() < 0.5, stale)
        if dice < 0.2:
            return actions.Fence(record.volume_id, holder)
        if dice < 0.25:
            return actions.Release(name)
        if dice < 0.32:
            anyone = choice.choice([each for each in MIGRATION_NAMES if each != name])
            return actions.Acquire(name, stale=stale, beside=anyone)
        if holds.second is not None and dice < 0.7:
            return actions.Release(holder.node, holder.number)
        if name == holder.node:
            return actions.Acquire(name, False, stale)
        own = holds.of(name)
        if own is not None and choice.random() < 0.3:
            stale = own.number  # a new attachment shuts out one that still runs
        return actions.Acquire(name, stale=stale, beside=holder.node)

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
                is_free = verdicts and verdicts[0].ok and not node.stored_facts().is_held
                if is_free and all(each.has_failed for each in self.devices):
                    self.devices.clear()
                    return
        raise Violation(Rule.CONVERGENCE, "the hold does not end, or a device outlives it")
