"""Cut the power of all three nodes at each step of an operation. They return in every order.

python -m tests.sim.sweep.power_cuts                              every case
python -m tests.sim.sweep.power_cuts --operation withdrawal       only this operation
python -m tests.sim.sweep.power_cuts --sample 0.1                 a tenth, chosen by the seed
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Iterator
from functools import partial
from itertools import permutations
from unittest import mock

from repl.core import actions as commands
from repl.core.model.pins import Trust
from repl.core.model.record import VolumeRecord
from tests.sim.arbiter import Path, claimant, parse
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.sweep import operations
from tests.sim.sweep.run import Result, _in_child
from tests.sim.sweep.stage import SLOW_S, Operation, Script, Stage, staged
from tests.sim.three.power_cases import hang_commits
from tests.sim.three.returns import may_return
from tests.sim.violation import Rule, Violation

#: How long a node is back alone, and how long two may take to serve.
ALONE_S = 6.0
TWO_SERVE_S = 16.0
#: Nodes without a primary keep declining each other. They dial about as often as daemons do.
DIAL_S = 1.0
#: Each answer that a close loses costs a dial. At the usual chance, ten in a row can be lost.
CLOSE_LOSES = 0.15
#: The nodes by their roles when the operation begins: primary, secondary, follower.
ORDERS = tuple("".join(order) for order in permutations("abc"))


# What the power cut interrupts.


def _nothing(stage: Stage) -> Script:
    yield from operations._pause(stage, 0.3)


def _await_all(stage: Stage) -> Script:
    stage.register.heal()
    yield lambda: stage.world.trio.is_in_sync


def _restart(stage: Stage, roles: str) -> Script:
    nodes = [getattr(stage, role) for role in roles]
    for node in nodes:
        node.stop()
    yield lambda: not any(node.running for node in nodes)
    yield lambda: len(nodes) == 3 or (stage.world.primary() and stage.is_ready())
    for node in nodes:
        node.start()
    yield from _await_all(stage)


def _restart_without_etcd(stage: Stage) -> Script:
    stage.register.set_path(stage.b.name, Path.DOWN)
    stage.a.stop()
    yield lambda: stage.b.serving and stage.world.established()
    stage.a.start()
    yield from _await_all(stage)


def _withdraw(stage: Stage, path: Path) -> Script:
    stage.register.set_path(stage.b.name, path)
    hang_commits(stage.world, stage.a)
    yield lambda: stage.b.serving and stage.world.established()
    stage.a.release()
    yield from _await_all(stage)


def _kill(stage: Stage, role: str) -> Script:
    node = getattr(stage, role)
    node.crash()
    node.end_daemon()
    yield lambda: stage.world.primary() and stage.is_ready()
    node.start()
    yield from _await_all(stage)


def _take_over_in_exchange(stage: Stage, loser: str) -> Script:
    """The primary dies in the provisional generation, and only one of the others reaches etcd."""
    stage.a.command(commands.Exchange())
    yield lambda: stage.a.core.record.generation.former
    for node in (stage.a, getattr(stage, loser)):
        stage.register.set_path(node.name, Path.DOWN)
    yield lambda: stage.c.laws.record.generation.former
    stage.a.crash()
    stage.a.end_daemon()
    yield lambda: stage.world.primary() and stage.world.established()
    stage.a.start()
    yield from _await_all(stage)


OPERATIONS = (
    Operation("nothing", 3, _nothing),
    Operation("stop-primary", 3, partial(_restart, roles="a")),
    Operation("stop-secondary", 3, partial(_restart, roles="b")),
    Operation("stop-follower", 3, partial(_restart, roles="c")),
    Operation("stop-all", 3, partial(_restart, roles="abc")),
    Operation("stop-without-etcd", 3, _restart_without_etcd),
    Operation("withdrawal", 3, partial(_withdraw, path=Path.UP)),
    Operation("withdrawal-without-etcd", 3, partial(_withdraw, path=Path.DOWN)),
    Operation("switch", 3, operations.switch),
    Operation("exchange", 3, operations.exchange),
    Operation("kill-primary", 3, partial(_kill, role="a")),
    Operation("kill-secondary", 3, partial(_kill, role="b")),
    Operation("former-member-takes-over", 3, partial(_take_over_in_exchange, loser="c")),
    Operation("successor-takes-over", 3, partial(_take_over_in_exchange, loser="b")),
)


# The cut, and the return.


def _stored_state(stage: Stage) -> tuple:
    """Return what decides who may serve after a cut now."""
    record = parse(stage.register.value)
    nodes = []
    for node in stage.world.every.values():
        facts = node.laws.record
        flags = (facts.is_primary, facts.released, facts.holds_release, facts.outdated)
        nodes.append((facts.generation, facts.inconsistent, facts.clean, *flags))
    return (record["generation"]["id"], claimant(stage.register.value), *nodes)


def _must_serve(stage: Stage, first: Node, second: Node) -> bool:
    """Whether these two are enough, by their disks and by etcd's record."""
    mine, theirs = (node.stored_facts() for node in (first, second))
    if mine.generation.id != theirs.generation.id or mine.inconsistent or theirs.inconsistent:
        return False
    recorded_id = parse(stage.register.value)["generation"]["id"]
    is_known = any(entry.id == recorded_id for entry in mine.lineage)
    if mine.is_follower or theirs.is_follower:
        member, follower = (theirs, mine) if mine.is_follower else (mine, theirs)
        is_free = claimant(stage.register.value) in (0, member.node_id)
        return may_return(member, follower) and is_free and is_known and _have_met(member, follower)
    if mine.generation.former:
        return is_known and not claimant(stage.register.value)
    return True


def _is_member_doubted(first: Node, second: Node) -> bool:
    """A member with an unproven backing may be a restored image. Its follower waits for a third."""
    for member, follower in ((first, second), (second, first)):
        if follower.stored_facts().is_follower:
            return member.trust is Trust.UNPROVEN and follower.trust is not Trust.UNPROVEN
    return False


def _have_met(member: VolumeRecord, follower: VolumeRecord) -> bool:
    """The secondary and a new follower get their first contact token a moment after the join."""
    return not _tokens(member, follower).isdisjoint(_tokens(follower, member))


def _tokens(record: VolumeRecord, other: VolumeRecord) -> set[int]:
    known = [each for each in record.peers if each.node_id == other.node_id]
    return {token for each in known for token in each.tokens}


def _serves(stage: Stage, seconds: float) -> bool:
    """Return whether a node acknowledges a write and a flush in this time."""
    for kind in (OpKind.WRITE, OpKind.FLUSH):
        sent: list[Op] = []
        if not stage._wait(partial(stage._probe, kind, sent), seconds):
            return False
    return True


def _cut(stage: Stage, nodes: list[Node]) -> None:
    stage.world.fault("world", "has a power cut")
    stage.world.power_loss(*nodes)
    stage.register.heal()


def _play(stage: Stage, order: str) -> None:
    world = stage.world
    first, second, third = (getattr(stage, role) for role in order)
    world.on_step.clear()
    stage._is_running = False
    stage._set_pause(SLOW_S)
    _cut(stage, [first, second, third])
    stage.register.restart()
    stage.scenario.run(0.1)
    first.start()
    if _serves(stage, ALONE_S):
        # The other two must notice what it has acknowledged.
        _cut(stage, [first])
        second.start()
        third.start()
        _serves(stage, TWO_SERVE_S)
    else:
        is_due = _must_serve(stage, first, second)
        second.start()
        is_due = is_due and not _is_member_doubted(first, second)
        if not _serves(stage, TWO_SERVE_S) and is_due:
            text = f"{first.name} and {second.name} are back, and do not serve: {stage._state()}"
            raise Violation(Rule.LIVENESS, text)
        # The third reaches only etcd at first.
        world.network.isolated.add(third.name)
        third.start()
        stage.scenario.run(ALONE_S)
        world.network.release(third.name)
    world.excuses.clear()  # with all three back, no operator is needed
    stage.scenario.calm()
    if len(world.lines.all) > 1:
        raise Violation(Rule.KEPT, "the volume serves only by a forced promotion")


def _outcome(stage: Stage, order: str, *, is_traced: bool) -> Result:
    result = Result()
    try:
        with (
            mock.patch("tests.sim.world.DIAL_INTERVAL_S", DIAL_S),
            mock.patch("tests.sim.network.CLOSE_LOSES", CLOSE_LOSES),
        ):
            _play(stage, order)
    except Exception as error:  # the child process must report every failure
        result.failure = f"{type(error).__name__}: {error}"
    if is_traced:
        print("\n".join(stage.world.log), flush=True)
    return result


def _sweep(operation: Operation, options: argparse.Namespace) -> Iterator[tuple[str, Result]]:
    """Yield each case's options and result. Steps that store nothing new make no case."""
    choice = random.Random(f"sample {options.seed} {operation.name}")
    seen = set()
    with staged(operation, options.seed) as stage:
        for _step in stage.stops():
            if (state := _stored_state(stage)) in seen:
                continue
            seen.add(state)
            for order in options.order or ORDERS:
                if options.stop in (None, len(seen)) and choice.random() < options.sample:
                    result = _in_child(partial(_outcome, stage, order, is_traced=options.trace))
                    yield f"--operation {operation.name} --stop {len(seen)} --order {order}", result


def main(argv: list[str] | None = None) -> int:
    """Run the chosen cases. Return 0 if all have passed, and 1 otherwise."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.sweep.power_cuts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--operation", action="append", choices=[each.name for each in OPERATIONS])
    parser.add_argument("--order", action="append", choices=ORDERS)
    parser.add_argument("--stop", type=int, help="the number of one stop point")
    parser.add_argument("--seed", type=int, default=1, help="for the delays, losses and the sample")
    parser.add_argument("--sample", type=float, default=1.0, help="the share of the cases to run")
    parser.add_argument("--trace", action="store_true", help="print everything that happened")
    options = parser.parse_args(argv)
    cases = 0
    failed = 0
    for operation in OPERATIONS:
        if options.operation and operation.name not in options.operation:
            continue
        for words, result in _sweep(operation, options):
            cases += 1
            if result.failure:
                failed += 1
                replay = f"{parser.prog} {words} --seed {options.seed} --trace"
                print(f"{result.failure}\n  replay: {replay}", flush=True)
    if not cases:
        parser.error("no case matches these options")
    print(f"{cases} cases, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
