"""An exchange that stops in its provisional generation, and a primary that loses both others.

`python -m tests.sim.three.exchange_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from unittest import mock

from repl.core import actions as commands
from repl.core.membership import former_member
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import RegisterRequest
from tests.sim.arbiter import Path
from tests.sim.arbiter_log import Restore
from tests.sim.disk import Loss
from tests.sim.ledger import OpKind
from tests.sim.node import Node
from tests.sim.three.advised_cases import follow_advice
from tests.sim.three.cases import FAILOVER_S, Three, in_sync
from tests.sim.violation import Rule, Violation

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def _show_etcd(three: Three, *nodes: Node) -> None:
    for node in nodes:
        three.world.register.set_path(node.name, Path.UP)


def _begin_exchange(three: Three) -> None:
    """`a` and `c` store the provisional generation, and from then on do not reach etcd."""
    three.write(three.a)
    three.a.command(commands.Exchange())
    three.until(lambda: three.a.core.record.generation.former)
    three.hide_etcd(three.a)
    three.hide_etcd(three.c)
    three.until(lambda: three.c.laws.record.generation.former)


def _let_former_member_take_over(three: Three) -> None:
    """`b` is cut off, wins the claim, and takes a write. etcd gets nothing after that claim."""
    _begin_exchange(three)
    three.part(three.b, three.a, three.c)
    three.until(lambda: three.b.core.state.is_changing_role)
    three.hide_etcd(three.b)
    three.write(three.b)


def _expect_no_service(three: Three, node: Node) -> None:
    """The checkers object if the node replies to any of these requests."""
    if node.serving:
        three.submit(node, OpKind.READ)
    three.try_to_write(node)


def _end(three: Three) -> None:
    _show_etcd(three, three.a, three.b, three.c)


# The provisional rule.


@case
def nothing_is_served_while_the_former_member_may_take_over(three: Three) -> None:
    _let_former_member_take_over(three)
    _expect_no_service(three, three.a)


@case
def a_restart_does_not_end_the_wait_for_the_former_member(three: Three) -> None:
    _let_former_member_take_over(three)
    three.power_off(three.a)
    three.a.start()
    three.run(FAILOVER_S)
    _expect_no_service(three, three.a)


@case
def a_new_generation_does_not_end_the_wait_for_the_former_member(three: Three) -> None:
    _let_former_member_take_over(three)
    three.stop(three.c)
    three.run(2.0)
    _expect_no_service(three, three.a)


@case
def the_swap_is_not_recorded_over_the_former_members_claim(three: Three) -> None:
    _let_former_member_take_over(three)
    _show_etcd(three, three.a)
    three.run(5.0)
    _expect_no_service(three, three.a)


@case
def the_swap_is_not_recorded_in_a_restored_etcd(three: Three) -> None:
    register = three.world.register
    _let_former_member_take_over(three)
    register.restore(len(register.history) - 2, Restore.NEW_TOKEN)
    _show_etcd(three, three.a, three.c)
    three.run(5.0)
    _expect_no_service(three, three.a)
    three.power_off(three.a)
    three.run(FAILOVER_S)
    _expect_no_service(three, three.c)


@case
def a_lost_position_hides_no_restore_from_the_swap(three: Three) -> None:
    register = three.world.register
    _let_former_member_take_over(three)
    register.restore(len(register.history) - 2, Restore.NEW_TOKEN)
    restored = register.value
    register.failing_measurements[three.a.name] = 1
    _show_etcd(three, three.a)
    three.run(5.0)
    _expect_no_service(three, three.a)
    if register.value != restored:
        raise Violation(Rule.TWO_PRIMARIES, "the swap is recorded over an erased claim")


@case
def a_swap_does_not_count_if_etcd_was_restored_after_its_read(three: Three) -> None:
    a, b = three.a, three.b
    register = three.world.register
    send = register.request
    held = []

    def hold_swaps(node: Node, request: RegisterRequest) -> None:
        if node is a and request.value is not None:
            held.append(request)
        else:
            send(node, request)

    _begin_exchange(three)
    three.part(b, a, three.c)
    three.run(2.0)
    backup = len(register.history) - 1
    with mock.patch.object(register, "request", hold_swaps):
        _show_etcd(three, a)
        three.write(b)
    three.hide_etcd(b)
    register.restore(backup, Restore.NEW_TOKEN)
    send(a, held[-1])
    three.run(5.0)
    _expect_no_service(three, a)


@case
def the_swap_is_recorded_in_an_etcd_that_gives_no_position(three: Three) -> None:
    _begin_exchange(three)
    three.power_off(three.b)
    three.world.register.failing_measurements[three.a.name] = math.inf
    _show_etcd(three, three.a)
    three.write(three.a)


@case
def without_etcd_the_former_member_ends_the_wait(three: Three) -> None:
    a, b = three.a, three.b
    _begin_exchange(three)
    three.until(lambda: not former_member.may_take_over(a.core.state))
    three.part(b, a, three.c)
    three.write(a)
    three.run(FAILOVER_S)
    _expect_no_service(three, b)
    _expect_no_service(three, a)


@case
def an_operator_ends_the_wait_for_a_dead_former_member(three: Three) -> None:
    a, b = three.a, three.b
    _begin_exchange(three)
    three.power_off(b)
    three.run(5.0)
    if f"--peer-dead {b.name}" not in (advice := a.core.status()["next"]):
        raise Violation(Rule.CONVERGENCE, f"{a.name} advises: {advice}")
    three.world.promote(a, PromoteRequest(peer_dead=b.name))
    three.write(a)


@case
def a_forced_promotion_of_the_successor_bars_the_former_member(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _begin_exchange(three)
    three.hide_etcd(b)
    three.part(b, a, c)
    a.command(commands.Demote(True, ""))
    three.until(lambda: not a.core.is_primary)
    three.run(1.0)
    _show_etcd(three, c)
    three.world.promote(c, PromoteRequest(lose_data=True))
    three.until(lambda: c.core.is_primary)
    three.hide_etcd(c)
    _show_etcd(three, b)
    three.run(FAILOVER_S)
    if b.core.is_primary:
        raise Violation(Rule.TWO_PRIMARIES, f"{b.name} has taken over beside {c.name}")


@case
def the_former_member_takes_over_beside_a_primary_that_has_restarted(three: Three) -> None:
    a, b = three.a, three.b
    _begin_exchange(three)
    three.power_off(three.c)
    three.power_off(a)
    three.world.network.reset(three.world.network.between(a.name, b.name))
    a.start()
    three.write(b)


@case
def all_three_lose_power_in_a_provisional_generation(three: Three) -> None:
    _begin_exchange(three)
    nodes = (three.a, three.b, three.c)
    for node in nodes:
        three.power_off(node)
    for node in nodes:
        node.start()
    three.until(lambda: three.world.primary() is not None)
    three.write(three.world.primary())


def _return_after_a_power_cut(three: Three, *nodes: Node) -> None:
    for node in three.world.every.values():
        three.power_off(node, Loss.ALL)
    three.world.register.restart()
    _end(three)
    for node in nodes:
        node.start()


@case
def the_new_pair_serves_after_a_power_cut(three: Three) -> None:
    _begin_exchange(three)
    _return_after_a_power_cut(three, three.a, three.c)
    three.until(lambda: three.world.primary() is not None)
    three.write(three.world.primary())


def _expect_the_new_pair_to_wait(three: Three) -> None:
    _return_after_a_power_cut(three, three.a, three.c)
    three.run(FAILOVER_S)
    _expect_no_service(three, three.a)
    _expect_no_service(three, three.c)


@case
def the_new_pair_waits_after_a_power_cut_if_the_former_member_has_claimed(three: Three) -> None:
    _let_former_member_take_over(three)
    three.flush(three.b)
    _expect_the_new_pair_to_wait(three)


@case
def the_new_pair_waits_after_a_power_cut_if_etcd_was_restored(three: Three) -> None:
    register = three.world.register
    _let_former_member_take_over(three)
    three.flush(three.b)
    register.restore(len(register.history) - 2, Restore.NEW_TOKEN)
    _expect_the_new_pair_to_wait(three)


@case
def a_lost_position_hides_no_restore_after_a_power_cut(three: Three) -> None:
    register = three.world.register
    _let_former_member_take_over(three)
    three.flush(three.b)
    register.restore(len(register.history) - 2, Restore.NEW_TOKEN)
    _return_after_a_power_cut(three, three.a, three.c)
    three.hide_etcd(three.a)
    three.run(FAILOVER_S)
    register.failing_measurements[three.a.name] = 1
    _show_etcd(three, three.a)
    three.run(FAILOVER_S)
    _expect_no_service(three, three.a)


@case
def the_advice_joins_the_primary_and_the_former_member(three: Three) -> None:
    _begin_exchange(three)
    _return_after_a_power_cut(three, three.a, three.b)
    follow_advice(three, three.a, three.b)


@case
def the_advice_joins_the_successor_and_the_former_member(three: Three) -> None:
    _begin_exchange(three)
    _return_after_a_power_cut(three, three.b, three.c)
    follow_advice(three, three.b, three.c)


# The majority rule.


def _cut_off_primary(three: Three) -> None:
    """The links of `a` fall silent. All three still reach etcd."""
    three.write(three.a)
    three.world.fault("link", f"of {three.a.name} is silent")
    three.world.network.isolated.add(three.a.name)
    three.submit(three.a)


def _expect_winner(three: Three, winner: Node) -> None:
    three.run(FAILOVER_S)
    primaries = [node.name for node in (three.a, three.b, three.c) if node.core.is_primary]
    if primaries != [winner.name]:
        raise Violation(Rule.CONVERGENCE, f"{primaries} serve, and not {winner.name}")
    three.write(winner)
    three.world.network.release(three.a.name)


@case
def two_connected_replicas_win_against_their_primary(three: Three) -> None:
    _cut_off_primary(three)
    three.await_pair(three.b, three.c)
    _expect_winner(three, three.b)


@case
def a_primary_with_a_bound_client_claims_at_once(three: Three) -> None:
    three.a.core.set_bound_clients(True)
    _cut_off_primary(three)
    _expect_winner(three, three.a)


@case
def a_primary_claims_late_if_both_others_are_dead(three: Three) -> None:
    a = three.a
    three.power_off(three.b)
    three.power_off(three.c)
    op = three.submit(a)
    three.until(lambda: op.acked, a.policy.lease_s + 3.5)


@case
def a_primary_claims_at_once_while_failover_is_paused(three: Three) -> None:
    a = three.a
    a.command(commands.PauseFailover(True, "uid 0"))
    three.until(lambda: a.core.parts.failover.arbiter.is_paused)
    three.power_off(three.b)
    three.power_off(three.c)
    three.until(lambda: a.core.record.alone, a.policy.lease_s + 1.0)
    a.command(commands.PauseFailover(False, "uid 0"))


def play(name: str, *, verbose: bool = False) -> None:
    """Play a case, and let the replicas recover. Raises `Violation`."""
    with in_sync(verbose=verbose) as three:
        try:
            CASES[name](three)
            _end(three)
            three.recover()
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
