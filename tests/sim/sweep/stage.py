"""A small volume under load, on which one operation runs and one node is lost."""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from unittest import mock

from repl.core.model.record import VolumeRecord
from repl.core.model.timeouts import Timeouts
from repl.disk.replica.metadata import format as metadata_format
from repl.disk.replica.metadata import recovery
from tests.sim import cover, failover, moves
from tests.sim.arbiter import Path, parse
from tests.sim.client import Client, Load
from tests.sim.disk import SECTOR_BYTES
from tests.sim.features import plan_of
from tests.sim.geometry import Geometry, applied
from tests.sim.ledger import Op, OpKind
from tests.sim.network import Link
from tests.sim.node import Node, with_engine
from tests.sim.plan import Plan
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds as snapshots
from tests.sim.sweep.register import SweptRegister
from tests.sim.three import trio
from tests.sim.violation import Rule, Violation

#: How long after the loss of a node a write and a flush must be acknowledged.
SERVES_S = 12.0
#: How long the volume then runs without that node, before it must serve once more.
AWAY_S = 2.0
#: How long an operation may take without a fault.
OPERATION_S = 30.0
SIZE_BYTES = 128 << 10
SNAPSHOT_BYTES = 1 << 40
#: The client's pause between requests: during the operation, and at other times.
BUSY_S = 0.02
SLOW_S = 0.5
_LOAD = Load(
    depth=2,
    pause_s=SLOW_S,
    hot_areas=2,
    area_bytes=16 << 10,
    longest_bytes=4 << 10,
    flush=0.2,
    vanish=0.0,
    huge=0.0,
    resend=True,
)
#: The frames of clients' requests, and those that only tell that a node lives. No step ends there.
_ROUTINE = frozenset({"WRITE", "ZERO", "ACK", "SYNC", "PING"})

#: What an operation's supervisors do. It yields the conditions for which they wait.
Script = Iterator[Callable[[], object]]


class Fault(enum.Enum):
    #: The daemon is killed, so its peers see their connections end.
    KILL = "kill"
    #: The machine loses power and its unsynced writes, and its peers hear nothing.
    POWER = "power"
    #: The node runs on, and reaches neither its peers nor etcd.
    ISOLATE = "isolate"
    #: As `POWER`, and the updates that are on their way to etcd time out and land later.
    LATE = "late"


class Victim(enum.Enum):
    """A node, by its role when the operation begins."""

    PRIMARY = "primary"
    SECONDARY = "secondary"
    #: The follower, or the node of a new replica.
    THIRD = "third"


@dataclass(frozen=True)
class Operation:
    name: str
    #: How many replicas the volume has at the beginning.
    replicas: int
    script: Callable[[Stage], Script]
    #: The simulator's features that it needs beside etcd.
    features: tuple[str, ...] = ()
    #: What is done before the first step.
    prepare: Callable[[Stage], None] = lambda _stage: None


def _plan(operation: Operation, seed: int, older: tuple[str, ...]) -> Plan:
    features = operation.features
    geometry = Geometry(
        size_bytes=SIZE_BYTES,
        first_bytes=SIZE_BYTES // 2 if "growth" in features else 0,
        extent_shift=14,
    )
    has_three = operation.replicas == 3 or "three" in features
    has_gamma = has_three or "moves" in features
    return replace(
        plan_of(seed, ("etcd",)),
        geometry=geometry,
        link=Link(),
        timeouts=Timeouts(),
        load=_LOAD,
        clients=1,
        slow=(1.0, 1.0),
        alone_asks=False,
        image_on=(),
        policies=(with_engine(), with_engine()),
        snapshot_bytes=SNAPSHOT_BYTES if "snapshots" in features else 0,
        moves="moves" in features,
        three=has_three,
        migrations="migrations" in features,
        older=tuple(name for name in older if has_gamma or name != "gamma"),
        drills=(),
    )


@contextlib.contextmanager
def staged(
    operation: Operation, seed: int = 1, older: tuple[str, ...] = (), *, verbose: bool = False
) -> Iterator[Stage]:
    """Yield a volume that is ready for a failover. The nodes `older` keep the rules of 0.5."""
    plan = _plan(operation, seed, older)
    decode = lru_cache(maxsize=32)(recovery.decode_superblock)
    with (
        applied(plan.geometry),
        mock.patch.object(recovery, "decode_superblock", decode),
        # Reading each record back takes a sixth of the time, and ordinary seeds do it.
        mock.patch.object(metadata_format, "decode_superblock", return_value=mock.ANY),
        # The cases are many and alike, so each can ask less often what a crash of all would leave.
        mock.patch.object(trio, "ASK_INTERVAL_S", 10.0),
        mock.patch.multiple(cover, AT_CHANGES=0.01, AT_RECORDS=0.005, INTERVAL_S=5.0),
        snapshots.small_steps(),
        moves.small_lag(plan),
    ):
        yield Stage(Scenario(plan, verbose=verbose), operation)


class Stage:
    """`a` is the primary when the operation begins, `b` the secondary, and `c` any third node."""

    def __init__(self, scenario: Scenario, operation: Operation) -> None:
        self.scenario = scenario
        self.world = world = scenario.world
        self.register = world.register = SweptRegister(world)
        self._operation = operation
        scenario._begin()
        self.a = world.primary()
        self.b = world.other(self.a)
        self.c = next((each for each in world.every.values() if each not in (self.a, self.b)), None)
        #: The node that is lost.
        self.lost: Node | None = None
        #: Called when that node is back, to end what the operation has left in the settings.
        self.clean_up: Callable[[], None] = lambda: None
        self._is_running = False
        self._steps: list[str] = []
        operation.prepare(self)
        self.require(self.is_ready, "the volume is not ready for a failover")
        scenario.run(1.0)

    # For the scripts.

    def is_up(self, node: Node) -> bool:
        """Whether the node runs, and hears of the catalogue's changes."""
        return node is not self.lost

    def is_ready(self) -> bool:
        """Whether a node serves, and both members say that a failover would work."""
        return self.world.established() and failover.is_ready(self.world)

    def require(self, condition: Callable[[], object], text: str) -> None:
        """Let time pass until the condition holds."""
        if not self._wait(condition, OPERATION_S):
            raise Violation(Rule.CONVERGENCE, f"{text}: {self.scenario._state()}")

    def _wait(self, condition: Callable[[], object], seconds: float) -> bool:
        until_s = self.world.clock.now_s + seconds
        while not condition():
            if self.world.clock.now_s >= until_s:
                return False
            self.scenario.run(0.05)
        return True

    # The operation.

    def stops(self) -> Iterator[str]:
        """Run the operation. Pause after each event with a step, and yield its description.

        The operation ends when its script has, etcd has the outcome, and a failover would work.
        """
        world, clock = self.world, self.world.clock
        world.say("sweep", f"{self._operation.name} begins")
        self._set_pause(BUSY_S)
        self.scenario.run(2 * BUSY_S)
        world.on_step.append(self._on_step)
        self._is_running = True
        self._drive(self._operation.script(self), lambda: True)
        until_s = clock.now_s + OPERATION_S
        while self._is_running or not (self._is_recorded() and self.is_ready()):
            if clock.now_s > until_s:
                text = f"the operation does not end without a fault: {self.scenario._state()}"
                raise Violation(Rule.CONVERGENCE, text)
            if clock.run_until(clock.now_s + 0.01, lambda: bool(self._steps)):
                steps, self._steps = self._steps, []
                yield ", ".join(dict.fromkeys(steps))

    def _is_recorded(self) -> bool:
        primary, record = self.world.primary(), parse(self.register.value)
        return (
            primary is not None and record["generation"]["id"] == primary.core.record.generation.id
        )

    def _on_step(self, node: Node, text: str) -> None:
        if _ROUTINE.isdisjoint(text.split()):
            self._steps.append(f"{node.name} {text}")

    def _drive(self, script: Script, condition: Callable[[], object]) -> None:
        while self._is_running and condition():
            condition = next(script, None)
            self._is_running = condition is not None
        if self._is_running:
            pause_s = 0.002 if self.lost is None else 0.05
            self.world.clock.after(pause_s, lambda: self._drive(script, condition))

    def _set_pause(self, pause_s: float) -> None:
        for client in self.scenario.clients:
            client.load = replace(client.load, pause_s=pause_s)
            if client.active:
                client.start()

    # The fault.

    def node_of(self, victim: Victim) -> Node | None:
        return {Victim.PRIMARY: self.a, Victim.SECONDARY: self.b, Victim.THIRD: self.c}[victim]

    def can_strike(self, victim: Victim, fault: Fault) -> bool:
        node = self.node_of(victim)
        is_possible = fault is not Fault.LATE or bool(self.register.under_way)
        return is_possible and node is not None and node.running

    def strike(self, victim: Victim, fault: Fault) -> float:
        """Lose a node now, and return how long the clients waited. Raises `Violation`."""
        world, node = self.world, self.node_of(victim)
        world.on_step.clear()
        self._set_pause(SLOW_S)
        self._lose(node, fault)
        return self._expect_service(f"{node.name} is lost")

    def _lose(self, node: Node, fault: Fault) -> None:
        world = self.world
        world.fault(node.name, f"is lost ({fault.value})")
        self.lost = node
        if fault is Fault.KILL:
            node.crash()
            node.end_daemon()
        elif fault is Fault.ISOLATE:
            world.network.isolated.add(node.name)
            self.register.set_path(node.name, Path.SILENT)
        else:
            if fault is Fault.LATE:
                self.register.delay_updates()
            world.power_loss(node)
            world.excuses.clear()  # one loss never needs an operator

    def _expect_service(self, since: str) -> float:
        """A remaining node must acknowledge a write and a flush, and have all earlier writes."""
        world = self.world
        begun_s = world.clock.now_s
        for kind in (OpKind.WRITE, OpKind.FLUSH):
            sent: list[Op] = []
            left_s = begun_s + SERVES_S - world.clock.now_s
            if not self._wait(lambda kind=kind, sent=sent: self._probe(kind, sent), left_s):
                text = f"no {kind.value} is acknowledged {SERVES_S:g} s after {since}"
                raise Violation(Rule.LIVENESS, f"{text}: {self._state()}")
        if len(world.lines.all) > 1:
            raise Violation(Rule.KEPT, "the volume serves only by a forced promotion")
        for node in self._servers():
            node.ledger.check(node.data.image, f"{node.name} serves again")
        return world.clock.now_s - begun_s

    def _servers(self) -> list[Node]:
        return [each for each in self.world.every.values() if self.is_up(each) and each.serving]

    def _probe(self, kind: OpKind, sent: list[Op]) -> bool:
        """Keep one such request in flight at a remaining node. Return whether one is answered."""
        if any(op.acked for op in sent):
            return True
        for node in self._servers():
            for client in self.scenario.clients:
                self._bring(client, node)
                is_waiting = any(client.holds(op) for op in sent)
                if client.node is node and client.active and not is_waiting:
                    sent.append(self._request(client, kind))
        return False

    @staticmethod
    def _bring(client: Client, node: Node) -> None:
        """Connect the client to this node, as a service address would."""
        if client.node is not node and client._is_taken_by(node) and not node.ghosts:
            client.leave()
            client.attach_to(node)

    def _request(self, client: Client, kind: OpKind) -> Op:
        length = SECTOR_BYTES if kind is OpKind.WRITE else 0
        op = Op(self.world.next_version(), kind, 0, length, False)
        client.submit(op)
        return op

    def _state(self) -> str:
        parts = []
        for node in self.world.every.values():
            if node.running and self.is_up(node):
                state = node.core.state
                blockers = ",".join(failover.blockers(node))
                parts.append(f"{node.name} {state.role_text} {state.disk_state_text} [{blockers}]")
        return "; ".join(parts)

    def situation(self) -> str:
        """Describe the nodes and etcd, without ids, times, bitmaps and clients' requests."""
        nodes = [_outline_node(node) for node in self.world.every.values() if node.started]
        record = parse(self.register.value)
        etcd = record["generation"]["counter"], record["claim"], len(self.register.under_way)
        return repr((nodes, etcd))

    def recover(self) -> None:
        """The lost node stays away, and then returns. All replicas must become equal."""
        node = self.lost
        self.scenario.run(AWAY_S)
        self._expect_service(f"it has served without {node.name}")
        self.world.say("sweep", f"{node.name} returns")
        self._is_running = False
        self.lost = None
        self.world.network.release(node.name)
        self.clean_up()
        self.scenario.calm()


def _outline_node(node: Node) -> tuple[object, ...]:
    if not node.running:
        return _outline(node.stored_facts())
    state = node.core.state
    peers = [(each.name, each.phase, each.status.role) for each in state.peers_and_extra()]
    tasks = state.role_task, state.generation_change, sorted(node.core.parts.writes.freezes.reasons)
    return _outline(node.laws.record), _outline(state.record), node.is_armed, peers, tasks


def _outline(record: VolumeRecord) -> tuple[object, ...]:
    flags = [each.name for each in fields(record) if getattr(record, each.name) is True]
    generations = [
        (each.counter, each.members, each.follower, each.primary, each.answered)
        for each in record.lineage[:3]
    ]
    return flags, generations, record.size_bytes, record.peer_name, bool(record.snapshots_id)
