"""Two of three replicas return after a power cut, and the third may have continued meanwhile.

`python -m tests.sim.three.power_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import replace

from repl.core import actions
from repl.core.failover.two_of_three import THIRD_WAIT_S
from repl.core.handshake.hello import FAILOVER_LEVEL
from repl.core.membership.promotion import PromoteRequest
from tests.sim import failover
from tests.sim.arbiter import Path, claimant
from tests.sim.arbiter_log import Restore
from tests.sim.directed import AT
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.holders import Holders
from tests.sim.node import Node
from tests.sim.three.cases import FAILOVER_S, Three, in_sync
from tests.sim.violation import Rule, Violation
from tests.sim.world import World

#: Long enough for two replicas to wait for the third, and to serve.
RETURN_S = 20.0

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def hang_commits(world: World, node: Node) -> None:
    """Let the node's metadata disk hang, so that it withdraws and cannot store that."""
    world.timeouts = replace(world.timeouts, disk_timeout_s=2.0)
    for each in world.every.values():
        if each.running:
            each.core.set_timeouts(world.timeouts)
    node.held.add("commits")


def _cut_power(three: Three) -> None:
    for node in three.world.every.values():
        three.power_off(node, Loss.ALL)
    three.world.register.restart()
    three.world.register.heal()
    three.world.trio.parted.clear()


def _start(*nodes: Node) -> None:
    for node in nodes:
        node.say("starts")
        node.start()


def _write_durably(three: Three, node: Node, offset: int = AT) -> None:
    three.write(node, offset)
    three.flush(node)


def _expect_service(three: Three, node: Node) -> None:
    three.until(lambda: node.serving, RETURN_S)
    _write_durably(three, node, AT + BLOCK_BYTES)


def _expect_wait(three: Three, *nodes: Node) -> None:
    three.run(RETURN_S)
    for node in nodes:
        if node.serving:
            three.try_to_write(node)
            raise Violation(Rule.CLAIM, f"{node.name} serves, and must wait")


def _expect_blocker(node: Node, code: str) -> None:
    if code not in failover.blockers(node):
        raise Violation(Rule.LIVENESS, f"{node.name} waits, and does not report {code}")


def _isolate(three: Three, node: Node, *others: Node) -> None:
    three.hide_etcd(node)
    three.part(node, *others)


def _lose_follower_and_etcd(three: Three) -> None:
    """The primary has lost its follower, and has not dropped it yet."""
    _isolate(three, three.a, three.c)
    three.until(lambda: not three.a.core.state.third.connected)


# Any two serve.


def _return_with_the_follower(three: Three, member: Node, absent: Node) -> None:
    _write_durably(three, three.a)
    three.write(three.a, 0)
    _cut_power(three)
    since = len(three.world.log)
    _start(member, three.c)
    _expect_service(three, member)
    three.await_pair(member, three.c)
    _start(absent)
    three.until(lambda: three.world.trio.is_in_sync)
    if any("without-base" in line for line in three.world.log[since:]):
        raise Violation(Rule.FOLLOWER, "the whole volume is compared")


@case
def the_primary_and_the_follower_serve(three: Three) -> None:
    _return_with_the_follower(three, three.a, three.b)


@case
def the_secondary_and_the_follower_serve(three: Three) -> None:
    _return_with_the_follower(three, three.b, three.a)


@case
def a_member_serves_with_a_follower_that_has_kept_its_power(three: Three) -> None:
    three.write(three.a)
    three.power_off(three.a, Loss.ALL)
    three.power_off(three.b, Loss.ALL)
    _start(three.b)
    _expect_service(three, three.b)


@case
def a_primary_that_was_stopped_cleanly_serves_if_its_grant_is_unused(three: Three) -> None:
    three.write(three.a)
    _isolate(three, three.b, three.c)
    three.stop(three.a)
    _cut_power(three)
    _start(three.a, three.c)
    _expect_service(three, three.a)


@case
def lost_answers_of_the_follower_do_not_restart_the_wait(three: Three) -> None:
    b, c = three.b, three.c
    _write_durably(three, three.a)
    _cut_power(three)
    _start(b, c)
    three.until(lambda: b.core.parts.failover.serves_soon)
    three.part(b, c)
    _expect_wait(three, b)
    three.rejoin(b, c)
    three.until(lambda: b.core.is_primary, THIRD_WAIT_S - 1.0)


@case
def the_two_wait_briefly_for_the_third(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.write(a)
    three.power_off(a, Loss.ALL)
    three.power_off(c, Loss.ALL)
    b.crash()
    b.end_daemon()
    _start(a)
    three.run(RETURN_S)
    _start(c)
    three.run(3.0)
    _start(b)
    three.until(three.world.established)
    if a.core.record.alone or any(len(each.members) == 1 for each in a.core.record.lineage):
        raise Violation(Rule.LEDGER, "the two have not waited for the write that the third has")


@case
def a_holder_whose_writes_may_be_lost_is_told(three: Three) -> None:
    holders = Holders(three.scenario)
    holders.command(three.a, actions.Acquire("gamma"))
    three.until(lambda: holders.devices and three.world.acked_writes > 5)
    _cut_power(three)
    _start(three.b, three.c)
    three.until(lambda: holders.devices[0].has_failed)


@case
def nodes_that_are_upgraded_at_once_get_the_rule(three: Three) -> None:
    for level in (0, FAILOVER_LEVEL):
        _cut_power(three)
        for node in three.world.every.values():
            node.failover_level = level
            _start(node)
        three.run(RETURN_S)
    _return_with_the_follower(three, three.a, three.b)


# The absent member has continued, and that shows.


def _take_over_alone(three: Three) -> None:
    three.part(three.b, three.c)
    three.power_off(three.a)
    _write_durably(three, three.b)
    _cut_power(three)


@case
def a_claim_of_the_absent_member_bars_the_two(three: Three) -> None:
    _take_over_alone(three)
    _start(three.a, three.c)
    _expect_wait(three, three.a, three.c)


@case
def an_interrupted_forced_promotion_does_not_lift_that_bar(three: Three) -> None:
    """The command replaces the absent member's claim with this node's own."""
    a, b, register = three.a, three.b, three.world.register
    three.part(b, three.c)
    three.power_off(a, Loss.ALL)
    three.until(lambda: b.core.state.is_changing_role)
    three.hide_etcd(b)
    _write_durably(three, b)
    _cut_power(three)
    a.start()
    three.run(RETURN_S)
    for _ in range(20):
        if claimant(register.value) != a.node_id:
            a.command(actions.Promote(PromoteRequest(lose_data=True)))
            three.run(0.2)
    if claimant(register.value) != a.node_id or a.serving:
        raise Violation(Rule.LIVENESS, "the command was not interrupted just after its claim")
    three.power_off(a)
    _start(a, three.c)
    _expect_wait(three, a, three.c)


@case
def a_restored_etcd_bars_the_two(three: Three) -> None:
    register = three.world.register
    three.write(three.a)
    backup = len(register.history) - 1
    _take_over_alone(three)
    register.restore(backup, Restore.SNAPSHOT)
    _start(three.a, three.c)
    _expect_wait(three, three.a, three.c)


@case
def a_secondary_that_has_left_its_primary_does_not_serve(three: Three) -> None:
    _lose_follower_and_etcd(three)
    three.stop(three.b)
    _write_durably(three, three.a)
    _cut_power(three)
    _start(three.b, three.c)
    _expect_wait(three, three.b, three.c)


@case
def a_dropped_follower_vouches_for_no_member(three: Three) -> None:
    three.power_off(three.c)
    _write_durably(three, three.a)
    three.hide_etcd(three.b)
    hang_commits(three.world, three.a)
    _write_durably(three, three.b)
    _cut_power(three)
    three.hide_etcd(three.c)  # it would otherwise find that it is outdated
    _start(three.a, three.c)
    _expect_wait(three, three.a, three.c)


@case
def a_secondary_that_has_made_way_does_not_serve(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.hide_etcd(a)
    three.run(5.0)
    a.command(actions.Exchange())
    three.until(lambda: b.laws.record.released)
    c.held.add("commits")
    three.until(lambda: c.node_id in a.laws.record.generation.members)
    _cut_power(three)
    # The other two could finish the exchange, and need no etcd for that.
    _start(b, c)
    _expect_wait(three, b, c)


@case
def an_inconsistent_member_does_not_serve(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _lose_follower_and_etcd(three)
    b.turn(lambda: b.disk_failed("write: the disk said no"))
    _write_durably(three, a)
    _cut_power(three)
    _start(b, c)
    _expect_wait(three, b, c)


@case
def a_member_of_release_0_5_bars_the_two(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _cut_power(three)
    b.failover_level = 0
    _start(a, b, c)
    three.write(a)
    three.run(FAILOVER_S)
    _cut_power(three)
    _start(a, c)
    _expect_wait(three, a, c)


@case
def a_member_that_is_restored_from_an_image_does_not_serve(three: Three) -> None:
    b = three.b
    three.write(three.a)
    image = b.take_image()
    for _ in range(4):
        _write_durably(three, three.a)
        three.run(3.0)
    _cut_power(three)
    b.data, b.meta = image
    b.last_known = None
    b.is_tampered = True
    _start(b, three.c)
    _expect_wait(three, b, three.c)
    three.is_split = True


@case
def a_member_with_an_unverified_backing_does_not_serve(three: Three) -> None:
    _write_durably(three, three.a)
    three.run(FAILOVER_S)
    _cut_power(three)
    three.a.is_unproven = True
    _start(three.a, three.c)
    _expect_wait(three, three.a, three.c)
    _expect_blocker(three.a, "OUTAGE_UNPROVEN")


@case
def a_pause_bars_the_two(three: Three) -> None:
    three.world.was_paused = True
    three.a.pause_failover(True, lambda _verdict: None)
    three.run(1.0)
    _cut_power(three)
    _start(three.a, three.c)
    _expect_wait(three, three.a, three.c)
    _expect_blocker(three.a, "PAUSED")


@case
def a_forced_promotion_without_etcd_keeps_both_sides(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _write_durably(three, a)
    _cut_power(three)
    three.hide_etcd(b)
    _start(b)
    three.world.promote(b, PromoteRequest(lose_data=True))
    _write_durably(three, b)
    kept = bytes(b.data.image)
    _cut_power(three)
    _start(a, c)
    _expect_service(three, a)
    _start(b)
    three.run(RETURN_S)
    if b.data.image != kept or not a.serving:
        raise Violation(Rule.KEPT, "one side of the forced promotion has lost its writes")
    three.is_split = True


# The recording rule.


def _expect_unused_grant(three: Three) -> None:
    three.until(lambda: three.b.core.record.holds_release or three.b.serving)
    _expect_wait(three, three.b)
    _expect_blocker(three.b, "GRANT_UNRECORDED")


@case
def a_withdrawal_is_recorded_before_it_is_used(three: Three) -> None:
    _isolate(three, three.b, three.c)
    hang_commits(three.world, three.a)
    _expect_unused_grant(three)
    _cut_power(three)
    _start(three.a, three.c)
    _expect_service(three, three.a)


@case
def a_clean_stop_is_recorded_before_it_is_used(three: Three) -> None:
    _isolate(three, three.b, three.c)
    three.stop(three.a)
    _expect_unused_grant(three)
    three.world.register.heal()
    _expect_service(three, three.b)


@case
def without_etcd_the_follower_records_a_grant(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.hide_etcd(b)
    three.stop(a)
    three.until(lambda: b.core.state.is_changing_generation, 5.0)
    three.part(b, c)
    _write_durably(three, b)
    _cut_power(three)
    _start(a, c)
    _expect_wait(three, a, c)


def _serve_beside_an_unused_grant(three: Three) -> None:
    """`a` serves on the follower's word alone, while `b` holds its grant and has no etcd."""
    a, b, c = three.a, three.b, three.c
    _isolate(three, b, c)
    three.stop(a)
    three.part(a, b)
    _start(a)
    three.until(lambda: a.core.state.is_changing_generation)
    three.part(a, c)
    _write_durably(three, a)


@case
def a_follower_that_has_vouched_records_no_grant(three: Three) -> None:
    _serve_beside_an_unused_grant(three)
    three.rejoin(three.b, three.c)
    _expect_wait(three, three.b)


@case
def a_restarted_follower_records_no_grant(three: Three) -> None:
    _serve_beside_an_unused_grant(three)
    three.c.crash()
    _start(three.c)
    three.rejoin(three.b, three.c)
    _expect_wait(three, three.b)


@case
def a_claim_of_the_two_bars_the_grant(three: Three) -> None:
    _serve_beside_an_unused_grant(three)
    three.power_off(three.a)
    three.world.register.heal()
    _expect_wait(three, three.b)


@case
def a_blank_peer_does_not_excuse_the_record(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _serve_beside_an_unused_grant(three)
    three.rejoin(a, c)
    three.await_pair(a, c)
    three.power_off(c)
    three.power_off(a)
    three.world.replace_disk(a, blank=True)
    three.rejoin(a, b)
    a.placement = replace(a.placement, others=(b.name, c.name))
    _start(a)
    _expect_wait(three, b)
    three.is_split = True


@case
def the_record_of_one_grant_does_not_count_for_the_next(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.stop(a)
    three.await_pair(b, c)
    _start(a)
    three.until(lambda: three.world.trio.is_in_sync)
    b.demote(lambda _verdict: None)
    three.until(lambda: c.serving and three.world.trio.is_in_sync)
    b.command(actions.Promote(PromoteRequest()))  # it is refused, and ends the standing back
    _isolate(three, b, a)
    three.stop(c)
    _expect_unused_grant(three)


@case
def a_leave_that_crosses_a_promotion_needs_a_claim(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _isolate(three, b, c)
    a.demote(lambda _verdict: None)
    three.until(lambda: not a.core.is_primary)
    b.held.add("commits")
    three.world.promote(b)
    three.until(lambda: b.core.state.is_changing_generation)
    a.stop()
    three.until(lambda: b.core.state.peers[a.name].is_leaving)
    three.delay(b, a, 2 * RETURN_S)
    b.release()
    three.run(1.0)
    three.try_to_write(b)
    three.world.register.set_path(b.name, Path.UP)
    _expect_service(three, b)


# The follower prefers the member that has lost nothing.


@case
def a_follower_that_has_its_primary_vouches_for_no_other(three: Three) -> None:
    a, b = three.a, three.b
    three.write(a)
    _isolate(three, a, b)
    three.power_off(b, Loss.ALL)
    _start(b)
    _expect_wait(three, b)


@case
def the_follower_vouches_for_the_member_with_its_cache(three: Three) -> None:
    a, b = three.a, three.b
    three.write(a)
    three.power_off(b, Loss.ALL)
    a.crash()
    a.end_daemon()
    a.lose_arming()
    _isolate(three, a, b)
    _start(a, b)
    _expect_wait(three, b)
    three.world.register.heal()
    _expect_service(three, a)


def play(name: str, *, verbose: bool = False) -> None:
    """Play a case, and let the replicas recover. Raises `Violation`."""
    with in_sync(verbose=verbose) as three:
        try:
            CASES[name](three)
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
