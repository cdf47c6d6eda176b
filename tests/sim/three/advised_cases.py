"""An operator takes the advised steps after two of three nodes, or all, have stopped serving.

`python -m tests.sim.three.advised_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.advice import advice_of
from tests.sim.directed import AT
from tests.sim.disk import BLOCK_BYTES, Loss, Operation
from tests.sim.node import Node
from tests.sim.three.cases import FAILOVER_S, Three, in_sync
from tests.sim.violation import Rule, Violation

LOSE_DATA = PromoteRequest(lose_data=True)

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def lose_etcd(three: Three) -> None:
    for node in three.world.every.values():
        three.hide_etcd(node)


def cut_power(three: Three, *nodes: Node) -> None:
    """These nodes lose power, and with it the last write. The others only lose their process."""
    three.write(three.a, 0)
    three.flush(three.a)
    for node in three.world.every.values():
        node.held.add("syncs")
    three.write(three.a)
    for node in three.world.every.values():
        if node in nodes:
            three.power_off(node, Loss.ALL)
        else:
            node.crash()
        node.release()


def follow_advice(three: Three, *survivors: Node) -> list[str]:
    """Take the advised steps until these two are a pair that serves. Return the commands."""
    operator = three.scenario.operators.advice
    for _ in range(90):
        operator.follow(survivors)
        three.run(1.0)
        primary = next((node for node in survivors if node.serving), None)
        if primary is None:
            continue
        if all(primary.phase_towards(n) is Phase.ESTABLISHED for n in survivors if n != primary):
            return [command for _, command in operator.typed]
        three.write(primary, 8 * BLOCK_BYTES)
    raise Violation(Rule.CONVERGENCE, f"the advice does not help: {operator.typed}")


def _expect_only_bitmaps(primary: Node) -> None:
    for each in primary.core.state.others():
        if each.decision is None or each.decision.rule != "ancestor":
            raise Violation(Rule.LIVENESS, f"{each.name} has not joined by the bitmaps")


def _return_after_a_power_cut(three: Three, first: Node, second: Node) -> None:
    lose_etcd(three)
    cut_power(three, three.a, three.b, three.c)
    first.start()
    second.start()
    follow_advice(three, first, second)
    next(node for node in three.world.every.values() if not node.running).start()
    three.until(lambda: three.world.trio.is_in_sync)
    _expect_only_bitmaps(three.world.primary())


@case
def the_primary_and_the_follower_return_after_a_power_cut(three: Three) -> None:
    _return_after_a_power_cut(three, three.a, three.c)


@case
def the_secondary_and_the_follower_return_after_a_power_cut(three: Three) -> None:
    _return_after_a_power_cut(three, three.b, three.c)


@case
def a_promotion_at_once_after_the_start_waits_for_the_survivor(three: Three) -> None:
    a, c = three.a, three.c
    lose_etcd(three)
    cut_power(three, a, three.b, c)
    a.start()
    three.run(0.5)
    three.world.promote(a, LOSE_DATA)
    three.run(1.0)
    c.start()
    three.write(a)
    three.until(lambda: a.phase_towards(c) is Phase.ESTABLISHED)


@case
def a_follower_that_has_kept_its_power_is_promoted_without_a_loss(three: Three) -> None:
    a, c = three.a, three.c
    lose_etcd(three)
    cut_power(three, a, three.b)
    a.start()
    c.start()
    if any("--lose-data" in command for command in follow_advice(three, a, c)):
        raise Violation(Rule.ADVICE, "a loss of data was advised, and nothing was missing")


@case
def lose_data_is_refused_beside_a_follower_that_has_kept_its_power(three: Three) -> None:
    a, c = three.a, three.c
    lose_etcd(three)
    cut_power(three, a, three.b)
    a.start()
    c.start()
    three.run(FAILOVER_S)
    three.world.promote(a, LOSE_DATA)
    three.run(2 * FAILOVER_S)
    if a.serving:
        raise Violation(Rule.ADVICE, "a replica is promoted beside one that has its lost writes")


def _expect_kept(three: Three, node: Node) -> None:
    """The node returns beside a forced primary, and keeps the write that only it has."""
    block = bytes(node.data.image[AT : AT + BLOCK_BYTES])
    if not node.running:
        node.start()
    three.world.trio.parted.clear()
    three.run(FAILOVER_S)
    if node.data.image[AT : AT + BLOCK_BYTES] != block:
        raise Violation(Rule.KEPT, f"the last copy of a write is overwritten on {node.name}")


@case
def a_follower_that_has_kept_its_power_and_is_stopped_keeps_its_writes(three: Three) -> None:
    a, c = three.a, three.c
    lose_etcd(three)
    cut_power(three, a, three.b)
    a.start()
    c.start()
    three.run(FAILOVER_S)
    c.crash()
    three.run(FAILOVER_S)
    three.world.promote(a, LOSE_DATA)
    three.write(a, 0)
    _expect_kept(three, c)


@case
def the_power_loss_of_a_dropped_follower_does_not_give_up_the_secondary(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.power_off(c)
    three.write(a)
    lose_etcd(three)
    cut_power(three, a)
    a.start()
    c.start()
    three.run(FAILOVER_S)
    three.part(a, c)
    three.world.promote(a, LOSE_DATA)
    three.write(a, 0)
    _expect_kept(three, b)


def join_the_follower_unknown_to_the_secondary(three: Three) -> None:
    """`c` stores a generation that names all three. `a` dies before `b` has heard of it."""
    a, b, c = three.a, three.b, three.c
    three.stop(c)
    three.write(a)
    three.flush(a)
    lose_etcd(three)
    c.start()
    three.until(lambda: a.core.record.generation.follower)
    three.delay(a, b, 60.0)
    three.until(lambda: c.core.record.generation.id == a.core.record.generation.id)
    three.power_off(a)
    three.part(a, b)


@case
def a_generation_that_the_promoted_secondary_never_stored_is_no_split_brain(three: Three) -> None:
    b, c = three.b, three.c
    join_the_follower_unknown_to_the_secondary(three)
    three.run(FAILOVER_S)
    three.world.promote(b, PromoteRequest(peer_dead=three.a.name))
    three.write(b)
    three.until(lambda: b.phase_towards(c) is Phase.ESTABLISHED)


@case
def a_follower_with_a_later_generation_has_what_the_secondary_has_lost(three: Three) -> None:
    b, c = three.b, three.c
    join_the_follower_unknown_to_the_secondary(three)
    three.power_off(b)
    b.start()
    follow_advice(three, b, c)


@case
def a_dropped_follower_serves_if_both_members_are_inconsistent(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    lose_etcd(three)
    three.part(c, a, b)
    three.write(a)
    three.stop(b)
    three.write(a)
    three.flush(a)
    b.held.add("transfers")
    b.start()
    three.until(lambda: a.phase_towards(b) is Phase.SOURCE)
    a.data.failing.add(Operation.WRITE)
    three.submit(a)
    three.until(lambda: a.laws.record.inconsistent)
    a.crash()
    a.data.mend()
    a.start()
    b.release()
    three.world.trio.parted.clear()
    follow_advice(three, a, b, c)


@case
def a_follower_hears_both_members_if_its_peer_is_newer_and_inconsistent(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    lose_etcd(three)
    three.part(c, a, b)
    three.until(lambda: not b.laws.record.generation.follower)
    for node in (a, b):
        node.data.failing.add(Operation.WRITE)
    three.submit(a)
    three.until(lambda: a.laws.record.inconsistent and b.laws.record.inconsistent)
    for node in (a, b):
        node.crash()
        node.data.mend()
        node.start()
    three.run(FAILOVER_S)
    three.world.trio.parted.clear()
    three.run(FAILOVER_S)
    operator = three.scenario.operators.advice
    ways = operator.open_ways(advice_of(c), c)
    if not ways:
        raise Violation(Rule.ADVICE, "the only consistent replica has no usable advice")
    operator.take(ways[0])
    three.write(c)


def play(name: str, *, verbose: bool = False) -> None:
    """Play a case. Raises `Violation`."""
    with in_sync(verbose=verbose) as three:
        try:
            CASES[name](three)
        except Violation as error:
            error.add_note("\n".join(three.world.log[-120:]))
            raise


def main(name: str) -> int:
    """Print the outcome as the simulator's `--json` does."""
    failures = []
    try:
        play(name)
    except Violation as error:
        failures.append({"rule": error.rule.value, "failure": str(error)})
    print(json.dumps({"seeds": 1, "failures": failures}))
    return len(failures)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
