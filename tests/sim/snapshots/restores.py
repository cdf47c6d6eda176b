"""Seeds that restore backups onto the volume, and make it a standby for a while."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.model.outbox import WriteKind
from repl.core.model.snapshot_index import BACKUP
from repl.core.model.states import ChangeKind
from repl.core.model.verdict import Verdict
from tests.sim.actions import ACTIONS, action, hang, power
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.snapshots.seeds import STRIKES, can_be_told, delete, dismiss_clients, take
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

CHUNK_BYTES = 64 << 10
#: When the writer leaves: never, while the mark is being stored, or between its writes.
_FATES = ("ends", "ends", "ends", "leaves early", "leaves")


def with_restores(plan: Plan) -> Plan:
    """Return the plan with restores among its steps, many of them followed by a fault."""
    choice = random.Random(f"restores {plan.seed}")

    def step(name: str, wait_s: float) -> Step:
        return Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    rounds = []
    for steps in map(list, plan.rounds):
        for _ in range(choice.randint(2, 4)):
            group = [step("restore-backup", choice.choice((0.01, 0.1, 0.5, 1.0)) * choice.random())]
            if choice.random() < 0.4:
                group.append(step(choice.choice(STRIKES), choice.random()))
            group.append(step("activate", choice.random()))
            place = choice.randint(1, len(steps))
            steps[place:place] = group
        rounds.append(tuple(steps))
    return replace(plan, rounds=tuple(rounds), restores=True)


class Writer:
    """`replctl backup restore`. Its backup is what the volume held at some cut."""

    def __init__(
        self, scenario: Scenario, node: Node, backup: bytes, fate: str, standby: str
    ) -> None:
        self._hang = partial(hang, scenario, node)
        self._node, self._backup, self._fate, self._standby = node, backup, fate, standby
        self._restore_id = 0
        self._todo: list[int] = []
        #: The verdict that has ended it.
        self.verdicts: list[Verdict] = []
        dismiss_clients(node.world)
        node.say(f"backup restore, which {fate}")
        known = node.core.snapshots.rollback.standby
        self._ask(actions.BeginRestore(f"u{node.world.next_version()}", known), self._compare)

    def _ask(self, command, then) -> None:
        def answered(verdict: Verdict) -> None:
            if verdict.ok:
                self._node.later(0.001, partial(then, verdict))
            else:
                # A second restore that is refused says nothing of the one that is ending.
                if isinstance(command, actions.FinishRestore):
                    self._node.snapshots.finishing = None
                self.verdicts.append(verdict)

        self._node.command(command, answered)

    def _compare(self, begun: Verdict) -> None:
        node, self._restore_id = self._node, begun.cause.fields["restore_id"]
        if node.core.snapshots.restore.id != self._restore_id:
            return
        node.core.snapshots.restore.on_connected()
        size_bytes = node.core.served_bytes
        self._backup = self._backup[:size_bytes].ljust(size_bytes, b"\0")
        image = node.data.image
        spans = (slice(at, at + CHUNK_BYTES) for at in range(0, size_bytes, CHUNK_BYTES))
        self._todo = [span.start for span in spans if image[span] != self._backup[span]]
        self._ask(actions.AllowRestoreWrites(self._restore_id, 0), self._write)
        if self._fate == "leaves early":
            self._leave_early()

    def _leave_early(self) -> None:
        core = self._node.core
        if core.state.generation_change is ChangeKind.RENEW:
            self._hang(("syncs", 1.0))
            self._leave()
        elif core.snapshots.restore.is_running:
            self._node.later(0.0002, self._leave_early)
        else:
            self._leave()

    def _leave(self) -> None:
        self._node.turn(lambda: self._node.core.snapshots.on_writer_left(self._restore_id))

    def _write(self, _verdict: Verdict | None = None) -> None:
        node, work = self._node, self._node.snapshots
        if node.core.snapshots.restore.id != self._restore_id or self._fate == "leaves early":
            return
        leaves = self._fate == "leaves" and len(self._todo) < 3
        if leaves:
            self._hang(("transfers", 0.3))  # so its last write saves its blocks late
        if self._todo and (leaves or work.port.in_flight < 4):
            node.turn(partial(self._submit, self._todo.pop()))
        if leaves:
            self._leave()
        elif self._todo or work.port.in_flight:
            node.later(0.005, self._write)
        else:
            work.finishing = self._backup
            name = f"r{node.world.next_version()}"
            node.world.snapshots.proofs.add(name)
            self._ask(actions.FinishRestore(self._restore_id, name, self._standby), self._ended)

    def _submit(self, offset: int) -> None:
        data, work = self._backup[offset : offset + CHUNK_BYTES], self._node.snapshots
        is_zeroes = data.count(0) == len(data)
        op = work.request(offset, len(data), None if is_zeroes else data)
        work.enter(op)
        kind = WriteKind.TRIM if is_zeroes else WriteKind.WRITE
        self._node.core.snapshots.restore.write(self._restore_id, op, kind, offset, len(data))

    def _ended(self, verdict: Verdict) -> None:
        self._node.snapshots.finishing = None
        self.verdicts.append(verdict)


def _draw(choice: random.Random):
    return choice.random(), choice.choice(_FATES), choice.random() < 0.4


@action("restore-backup", _draw, own_seeds=True)
def restore(scenario: Scenario, node: Node, values) -> None:
    share, fate, follows = values
    scenario.pause_clients(0.3)
    scenario.run(0.2)
    backups = list(scenario.world.snapshots.truth.values())
    node = scenario.world.primary() or node
    if can_be_told(node) and backups and not node.core.record.hold.node:
        Writer(
            scenario, node, backups[int(share * len(backups))], fate, "follows" if follows else ""
        )


@action("activate", own_seeds=True)
def activate(scenario: Scenario, node: Node, _values) -> None:
    if (
        can_be_told(node := scenario.world.primary() or node)
        and node.core.snapshots.state.is_standby
    ):
        node.say("backup activate")
        node.command(actions.Activate(), lambda _verdict: None)


def _lose_power_under_a_backup(scenario: Scenario, primary: Node) -> None:
    """Cut the secondary's power while its saves are unsynced, or just after a lasting cut."""
    world, peer = scenario.world, scenario.world.other(primary)
    for each in primary.core.snapshots.exchange.known():
        delete(primary, each.name)
    scenario.run(1.0)
    primary.command(actions.TakeSnapshot("backup", BACKUP), lambda _verdict: None)
    scenario.run(0.5)
    if scenario.plan.seed % 2 == 0:
        take(primary, f"s{world.next_version()}")
        scenario.run(0.3)
    power(scenario, peer, ())
    scenario.run(1.0)
    if not peer.running:
        peer.start()
    scenario.run(0.1)
    world.snapshots.check()
    scenario.calm()


def drill(scenario: Scenario) -> None:
    """Leave while the mark is being stored. Then make a standby, and promote its other node."""
    world, checker = scenario.world, scenario.world.snapshots
    scenario.calm()
    if (primary := world.primary()) is None or checker.excused:
        return
    _lose_power_under_a_backup(scenario, primary)
    if (primary := world.primary()) is None:
        return
    backup = next(iter(checker.truth.values()), b"")
    for fate in ("leaves early", "leaves", "ends"):
        scenario.pause_clients(0.6)
        scenario.run(0.5)
        writer = Writer(scenario, primary, backup, fate, "follows")
        scenario.run(4.0)
    if not (writer.verdicts and writer.verdicts[0].ok):
        raise Violation(Rule.CONVERGENCE, f"a restore without faults ends with {writer.verdicts}")
    primary.crash()
    scenario.run(6.0)
    scenario.calm()
