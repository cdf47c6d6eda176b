"""Seeds with snapshots: their plans, their commands and faults, and what must hold at their end."""

from __future__ import annotations

import contextlib
import errno
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING
from unittest import mock

from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.model import snapshot_index
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict
from repl.core.replication import zeroings
from repl.core.snapshots import exchange
from repl.disk.delta import delta
from repl.disk.replica.snapshots import area, reading
from tests.sim.actions import ACTIONS, action, hang
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.snapshots.checker import Checker
from tests.sim.snapshots.work import SnapshotWork
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.healing.checker import Checker as DigestChecker
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

#: How long the nodes may take to hold the same snapshots.
SETTLE_S = 120.0
_COMMANDS = ("snapshot",) * 5 + ("delete-snapshot",) * 2 + ("roll-back-snapshot",) * 2
_FAULTS = ("snapshots-fail", "snapshots-hang", "snapshots-fill", "snapshots-rot")
STRIKES = ("crash", "power", "fuse", "power-both", "cut", "stop", "switch", "burst", "demote")
_STRIKES = (*STRIKES, "crash-unproven")


def with_snapshots(plan: Plan) -> Plan:
    """Return the plan with commands among its steps, many of them followed by a fault."""
    choice = random.Random(f"snapshots {plan.seed}")

    def step(name: str, wait_s: float) -> Step:
        return Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    # Faults of their own disk excuse a loss of snapshots, so most seeds go without them.
    names = _COMMANDS + (_FAULTS if choice.random() < 0.3 else ())
    rounds = []
    for steps in map(list, plan.rounds):
        for _ in range(choice.randint(4, 9)):
            wait_s = choice.choice((0.002, 0.01, 0.03, 0.1, 1.0)) * choice.random()
            group = [step(choice.choice(names), wait_s)]
            if choice.random() < 0.4:
                group.append(step(choice.choice(_STRIKES), choice.random()))
            place = choice.randint(0, len(steps))
            steps[place:place] = group
        rounds.append((step("snapshot", 0.2), *steps))
    bytes_max = choice.choice((1 << 40, 1 << 40, 1 << 40, plan.geometry.size_bytes // 2))
    return _with_shortages(replace(plan, rounds=tuple(rounds), snapshot_bytes=bytes_max))


def _with_shortages(plan: Plan) -> Plan:
    """In some seeds, put shortages before some of the commands and the strikes."""
    choice = random.Random(f"shortages {plan.seed}")
    share = choice.choice((0.0, 0.0, 0.3))

    def with_shortage(step: Step) -> Iterator[Step]:
        if step.action in _COMMANDS + _STRIKES and choice.random() < share:
            values = ACTIONS["snapshots-short"].draw(choice)
            yield Step("snapshots-short", choice.choice(NODE_NAMES), 0.0, values)
        yield step

    rounds = [[each for step in steps for each in with_shortage(step)] for steps in plan.rounds]
    return replace(plan, rounds=tuple(map(tuple, rounds)))


@contextlib.contextmanager
def small_steps() -> Iterator[None]:
    """Scale the sizes of an area down to the simulated volume."""
    with contextlib.ExitStack() as stack:
        for module, name, value in (
            (delta, "UNINDEXED_BYTES_MAX", 256 << 10),
            (area, "STEP_BYTES", 64 << 10),
            (area, "MERGE_BYTES", 64 << 10),
            (zeroings, "PIECE_BYTES", 32 << 10),
            (reading, "RESTORE_BYTES", 64 << 10),
            (snapshot_index, "OLD_BOOKMARKS_MAX", 2),
            (exchange, "ROOM_STEP_BYTES", 16 << 10),
            (exchange, "RETRY_S_MAX", 20.0),
        ):
            stack.enter_context(mock.patch.object(module, name, value))
        yield


def enable(world: World, bytes_max: int, digests: DigestChecker | None = None) -> Checker:
    """Give both nodes snapshots from their next process on."""
    checker = world.snapshots = Checker(world, digests)
    for node in world.every.values():
        node.snapshots = SnapshotWork(node, checker, bytes_max)
        if bytes_max < 1 << 30:
            checker.excused.add(node.name)
    return checker


def can_be_told(node: Node) -> bool:
    return node.running and not node.stopping and node.snapshots is not None


def _pick(node: Node, share: float) -> str:
    known = node.core.snapshots.exchange.known()
    return known[int(share * len(known))].name if known else "none"


@action("snapshot", own_seeds=True)
def snapshot(scenario: Scenario, node: Node, _values) -> None:
    """`replctl snapshot create`, which the supervisor gives to the primary if there is one."""
    take(scenario.world.primary() or node, f"s{scenario.world.next_version()}")


def take(node: Node, name: str) -> list[Verdict]:
    verdicts: list[Verdict] = []

    def answered(verdict: Verdict) -> None:
        verdicts.append(verdict)
        if verdict.ok:
            node.world.snapshots.on_taken(name, verdict.snapshot_id)

    if can_be_told(node):
        node.say(f"snapshot create {name}")
        node.command(actions.TakeSnapshot(name), answered)
    return verdicts


@action("delete-snapshot", lambda choice: (choice.random(),), own_seeds=True)
def delete_snapshot(_scenario: Scenario, node: Node, values) -> None:
    if can_be_told(node):
        delete(node, _pick(node, values[0]))


def delete(node: Node, name: str) -> list[Verdict]:
    checker, verdicts = node.world.snapshots, []
    snapshot_id = checker.on_deleting(name)

    def answered(verdict: Verdict) -> None:
        verdicts.append(verdict)
        if verdict.ok and snapshot_id:
            checker.deleted[name] = snapshot_id

    node.say(f"snapshot delete {name}")
    node.command(actions.DeleteSnapshot(name), answered)
    return verdicts


@action("roll-back-snapshot", lambda choice: (choice.random(),), own_seeds=True)
def roll_back_snapshot(scenario: Scenario, node: Node, values) -> None:
    scenario.pause_clients(0.3)
    scenario.run(0.2)
    if can_be_told(node := scenario.world.primary() or node) and not node.core.record.hold.node:
        roll_back(node, _pick(node, values[0]))


def dismiss_clients(world: World) -> None:
    for each in world.nodes.values():
        if each.running:
            each.backlog.unless_frozen(lambda each=each: each.turn(each.client_port.abandon))


def roll_back(node: Node, name: str) -> list[Verdict]:
    """`replctl snapshot rollback`, once the clients have left. No name abandons one."""
    verdicts: list[Verdict] = []
    dismiss_clients(node.world)
    node.say(f"snapshot rollback {name or '--abandon'}")
    node.world.snapshots.on_rolling_back(name)
    if not name:
        node.world.snapshots.on_abandoning(node)
    node.command(actions.RollBack(name, abandons=not name), verdicts.append)
    return verdicts


@action("crash-unproven", lambda choice: (choice.random() < 0.6,), own_seeds=True)
def crash_unproven(scenario: Scenario, node: Node, values) -> None:
    """One node or both crash with all their samples under intents, and so doubt their snapshots."""
    for each in (node, scenario.world.other(node))[: 1 + values[0]]:
        each.is_unproven = each.running
        ACTIONS["crash"].do(scenario, each, ())


def _strike(scenario: Scenario, node: Node, text: str) -> None:
    scenario.world.fault(node.name, f"its snapshots' disk {text}")
    scenario.world.snapshots.excused.add(node.name)


def _draw_failure(choice: random.Random):
    return choice.choice(("read", "write", "sync")), choice.choice((0.05, 1.0, 5.0))


@action("snapshots-fail", _draw_failure, own_seeds=True)
def snapshots_fail(scenario: Scenario, node: Node, values) -> None:
    _strike(scenario, node, f"fails each {values[0]}")
    failing = node.snapshots.place.failing
    failing.add(values[0])
    scenario.world.clock.after(values[1], failing.clear)


@action("snapshots-hang", lambda choice: (choice.choice((1.0, 4.0, 14.0, 25.0)),), own_seeds=True)
def snapshots_hang(scenario: Scenario, node: Node, values) -> None:
    _strike(scenario, node, f"hangs for {values[0]} s")
    node.snapshots.hangs_until_s = scenario.world.clock.now_s + values[0]


def _draw_shortage(choice: random.Random):
    return choice.choice(("EMFILE", "ENOMEM", "EACCES")), choice.choice((1, 3, 30, 100))


@action("snapshots-short", _draw_shortage, own_seeds=True)
def snapshots_short(_scenario: Scenario, node: Node, values) -> None:
    """The next calls of the snapshots' jobs meet a shortage. That excuses no loss."""
    node.say(f"the next {values[1]} calls for its snapshots fail with {values[0]}")
    place = node.snapshots.place
    place.shortage = getattr(errno, values[0])
    place.short_calls = values[1]


@action("snapshots-fill", lambda choice: (choice.random(), choice.random() < 0.5), own_seeds=True)
def snapshots_fill(scenario: Scenario, node: Node, values) -> None:
    _strike(scenario, node, "fills up")
    place = node.snapshots.place
    place.size_bytes -= place.room_bytes() - int(values[0] * (256 << 10))
    place.hides_end = values[1]


@action("snapshots-rot", lambda choice: (choice.getrandbits(30),), own_seeds=True)
def snapshots_rot(scenario: Scenario, node: Node, values) -> None:
    """Flip a bit or zero a sector in a file, once the node has had time for a checkpoint."""
    choice = random.Random(values[0])
    if files := [each for each in node.snapshots.place.files() if each.data]:
        _strike(scenario, node, "changes a file")
        scenario.world.snapshots.rotten.add(node.name)
        data = choice.choice(files).data
        at = choice.randrange(len(data))
        if choice.random() < 0.5:
            data[at] ^= 1 << choice.randrange(8)
        else:
            at -= at % 512
            data[at : at + 512] = bytes(len(data[at : at + 512]))


def mend(world: World) -> None:
    """End the faults of the snapshots' disks, a standby, and a rollback that no node can finish."""
    for node in world.every.values():
        place = node.snapshots.place
        place.failing.clear()
        place.short_calls = 0
        place.size_bytes, node.snapshots.hangs_until_s = 1 << 40, 0.0
    primary = world.primary()
    if primary is None or not can_be_told(primary):
        return
    snapshots, other = primary.core.snapshots, world.other(primary)
    if primary.core.snapshots.state.is_standby:
        primary.command(actions.Activate(), lambda _verdict: None)
    if (snapshots.rollback.status() or {}).get("problem") and not snapshots.rollback.is_running:
        theirs = (
            other.core.snapshots.keeper.index if other.running else snapshot_index.SnapshotIndex()
        )
        target_id = snapshots.keeper.pinned_id
        is_offered = theirs.find(target_id) is not None and target_id not in theirs.doubted
        if not (is_offered and world.established()):
            roll_back(primary, "")


def settle(scenario: Scenario) -> None:
    """All is well: the nodes must come to hold the same snapshots, and none that was deleted."""
    checker, until_s = scenario.world.snapshots, scenario.world.clock.now_s + SETTLE_S
    scenario.pause_clients(0.1)
    while text := checker.unsettled():
        if scenario.world.clock.now_s > until_s:
            raise Violation(Rule.SNAPSHOT_KEPT, text)
        scenario.pause_clients(2.0)
        scenario.run(1.0)
    checker.check()


def drill(scenario: Scenario) -> None:
    """Roll back, or fail over in a rollback. Then promote a resync target that has no source."""
    world, checker = scenario.world, scenario.world.snapshots
    primary = world.primary()
    if primary is None or checker.excused or scenario.plan.has_engine:
        return
    name = f"s{world.next_version()}"
    _expect(scenario, take(primary, name), "a snapshot")
    scenario.run(0.3)
    scenario.pause_clients(5.0)
    scenario.run(0.5)
    if primary.core.parts.writes.pending:  # the commit before a repair may take seconds
        scenario.run_until(4.0, lambda: not primary.core.parts.writes.pending)
        scenario.pause_clients(4.5)
    peer = world.other(primary)
    if _calls_damaged(primary, name) and _calls_damaged(peer, name):
        return  # a client has overwritten a block that no replica had, so a rollback is refused
    verdicts = roll_back(primary, name)
    if scenario.plan.seed % 2:
        _expect(scenario, verdicts, "a rollback")
    else:
        scenario.run_until(5.0, lambda: bool(peer.laws.record.generation.rollback_to))
        primary.crash()
        scenario.run(6.0)
        world.promote(peer, PromoteRequest(peer_dead=primary.name))
        scenario.run(2.0)
    scenario.calm()
    if world.alone_asks or scenario.plan.load.rides or (primary := world.primary()) is None:
        return
    target = world.other(primary)
    target.crash()
    scenario.run(8.0)
    whole, _ = bytes(target.data.image), target.start()

    def is_half_copied() -> bool:
        return target.laws.record.inconsistent and target.data.image != whole

    scenario.run_until(5.0, is_half_copied)
    if not is_half_copied() or target.core.state.peers[target.peer].phase is not Phase.TARGET:
        return
    primary.crash()
    scenario.pause_clients(8.0)
    scenario.run(0.5)
    if target.core.record.inconsistent:
        # Ticks then fall between the new generation and its commit.
        hang(scenario, target, ("commits", 0.6))
        _expect(scenario, world.promote(target, PromoteRequest(lose_data=True)), "a promotion")
        scenario.run_until(5.0, lambda: target.serving)
        checker.check_serves_image(target, whole)


def _calls_damaged(node: Node, name: str) -> bool:
    return any(each["name"] == name for each in node.core.snapshots.damaged())


def _expect(scenario: Scenario, verdicts: list[Verdict], what: str) -> None:
    scenario.run_until(30.0, lambda: bool(verdicts))
    if not (verdicts and verdicts[0].ok):
        found = verdicts[0].reason if verdicts else "no verdict"
        raise Violation(Rule.CONVERGENCE, f"{what} without faults ends with: {found}")
