"""The members return after an operator has promoted the third replica in their place.

`python -m tests.sim.three.promoted_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.arbiter import Path
from tests.sim.node import Node
from tests.sim.three.cases import FAILOVER_S, Three, in_sync
from tests.sim.violation import Rule, Violation

LOSE_DATA = PromoteRequest(lose_data=True)

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


def _force_a_dropped_follower(three: Three, request: PromoteRequest = LOSE_DATA) -> None:
    """`a` and `b` write without `c`, and die. `c` is promoted, and takes a write."""
    three.part(three.c, three.a, three.b)
    three.write(three.a, 0)
    three.flush(three.a)
    three.run(3.0)  # etcd learns of the drop
    _kill_members(three)
    three.run(FAILOVER_S)
    three.world.promote(three.c, request)
    three.write(three.c)


def _force_it_without_etcd(three: Three, request: PromoteRequest = LOSE_DATA) -> None:
    three.hide_etcd(three.c)
    _force_a_dropped_follower(three, request)


def _kill_members(three: Three) -> None:
    three.power_off(three.a)
    three.power_off(three.b)


def _start_members(three: Three) -> None:
    three.a.start()
    three.b.start()


def _meet_again(three: Three) -> None:
    three.world.trio.parted.clear()
    _start_members(three)


def _expect_no_primary(three: Three, *nodes: Node) -> None:
    """Neither time nor a plain `promote` makes one of these nodes primary."""

    def primaries() -> list[str]:
        return [node.name for node in nodes if node.core.is_primary]

    clock = three.world.clock
    clock.run_until(clock.now_s + FAILOVER_S, primaries)
    for node in nodes:
        three.world.promote(node)
        clock.run_until(clock.now_s + 1.0, primaries)
    if found := primaries():
        raise Violation(Rule.TWO_PRIMARIES, f"{found[0]} is primary of the fork that was given up")


def _expect_advice(node: Node, *commands: str) -> None:
    advice = node.core.status()["next"]
    if not all(command in advice for command in commands):
        raise Violation(Rule.CONVERGENCE, f"{node.name} advises: {advice}")


def _await_three(three: Three) -> None:
    three.until(lambda: three.world.trio.is_in_sync, 60.0)


@case
def members_do_not_resume_beside_a_promoted_follower(three: Three) -> None:
    _force_it_without_etcd(three)
    _meet_again(three)
    _expect_no_primary(three, three.a, three.b)


@case
def members_do_not_resume_after_a_wrong_peer_dead(three: Three) -> None:
    _force_it_without_etcd(three, PromoteRequest(peer_dead=f"{three.a.name},{three.b.name}"))
    _meet_again(three)
    _expect_no_primary(three, three.a, three.b)


@case
def members_wait_for_a_slow_link_to_a_dropped_follower(three: Three) -> None:
    _force_it_without_etcd(three)
    _start_members(three)
    three.run(2.5)
    three.world.trio.parted.clear()
    _expect_no_primary(three, three.a, three.b)


@case
def a_member_that_knows_of_the_promotion_does_not_consent(three: Three) -> None:
    _force_it_without_etcd(three)
    three.rejoin(three.b, three.c)
    _start_members(three)
    _expect_no_primary(three, three.a, three.b)


@case
def a_member_that_knows_of_the_promotion_does_not_take_over(three: Three) -> None:
    _force_it_without_etcd(three)
    _meet_again(three)
    three.until(lambda: three.b.is_armed)
    three.power_off(three.a)
    _expect_no_primary(three, three.b)


@case
def a_sole_survivor_does_not_resume_beside_a_promoted_follower(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.hide_etcd(c)
    three.part(c, a, b)
    three.write(a)
    three.power_off(b)
    three.write(a)
    three.power_off(a)
    three.run(FAILOVER_S)
    three.world.promote(c, LOSE_DATA)
    three.write(c)
    three.rejoin(a, c)
    a.start()
    _expect_no_primary(three, a)


@case
def etcd_shows_the_claim_of_a_follower_that_is_out_of_reach(three: Three) -> None:
    _force_a_dropped_follower(three)
    _start_members(three)
    _expect_no_primary(three, three.a, three.b)


@case
def etcd_shows_the_generation_of_a_follower_that_has_died_again(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _kill_members(three)
    three.run(FAILOVER_S)
    three.world.promote(c, PromoteRequest(peer_dead=f"{a.name},{b.name}"))
    three.write(c)
    three.run(3.0)
    three.power_off(c)
    for node in (a, b):
        three.hide_etcd(node)
    _start_members(three)
    three.run(1.0)  # they meet before either can mark itself outdated
    for node in (a, b):
        three.world.register.set_path(node.name, Path.UP)
    three.run(2.5)
    a.pause_failover(False, lambda _verdict: None)  # must not replace the record
    _expect_no_primary(three, a, b)
    c.start()
    _await_three(three)


@case
def a_secondary_whose_primary_serves_reports_that_it_cannot_take_the_volume(three: Three) -> None:
    """A switch reads this code before it demotes the primary."""
    _force_it_without_etcd(three)
    _start_members(three)
    three.until(lambda: three.a.serving)
    three.world.trio.parted.clear()
    three.until(lambda: three.b.core.status()["promotable"]["code"] == "SPLIT_BRAIN")
    _expect_advice(three.b, "replctl failover pause", "--discard")


@case
def the_members_serve_once_the_promoted_follower_is_discarded(three: Three) -> None:
    _force_a_dropped_follower(three)
    _meet_again(three)
    three.run(FAILOVER_S)
    _expect_advice(three.a, "replctl demote", "--discard")
    three.c.demote(lambda _verdict: None)
    three.run(1.0)
    three.c.discard()
    three.c.start()
    three.until(lambda: three.a.serving)
    _await_three(three)


@case
def the_members_can_be_chosen_while_the_promoted_follower_is_dead(three: Three) -> None:
    a, b = three.a, three.b
    _force_a_dropped_follower(three)
    _meet_again(three)
    three.run(5.0)
    three.power_off(three.c)
    _expect_no_primary(three, a, b)
    _expect_advice(a, "replctl promote")
    three.world.promote(a, LOSE_DATA)
    three.await_pair(a, b)
    three.run(3.0)
    three.power_off(a)
    three.write(b)


@case
def the_promoted_follower_resumes_although_etcd_names_the_other_fork(three: Three) -> None:
    _force_it_without_etcd(three)
    three.world.register.set_path(three.c.name, Path.UP)
    three.power_off(three.c)
    three.c.start()
    three.write(three.c)


@case
def members_resume_beside_a_forced_follower_that_has_acknowledged_nothing(three: Three) -> None:
    """The claim in etcd says less than that node's own lineage."""
    a, b, c = three.a, three.b, three.c
    three.part(c, a, b)
    three.write(a)
    three.run(3.0)
    _kill_members(three)
    three.run(FAILOVER_S)
    three.world.promote(c, LOSE_DATA)
    three.until(lambda: c.serving)
    three.power_off(c)
    c.start()
    _meet_again(three)
    three.until(lambda: a.serving or b.serving)
    _await_three(three)


@case
def members_resume_without_a_follower_that_was_never_promoted(three: Three) -> None:
    three.power_off(three.c)
    three.write(three.a)
    _kill_members(three)
    _start_members(three)
    three.until(lambda: three.a.serving or three.b.serving, 6.0)


@case
def a_restarted_worker_does_not_wait_for_a_dropped_follower(three: Three) -> None:
    three.power_off(three.c)
    three.write(three.a)
    three.run(3.0)
    three.a.crash()
    three.a.start()
    three.until(lambda: three.a.serving, 2.0)


def _force_the_secondary_beside_a_lone_primary(three: Three) -> None:
    """`a` writes without the two others. `b` is promoted, and all three links stay cut."""
    a, b, c = three.a, three.b, three.c
    three.part(a, b, c)
    three.part(b, c)
    three.write(a, 0)
    three.flush(a)
    three.run(FAILOVER_S)
    three.world.promote(b, LOSE_DATA)
    three.until(lambda: b.serving)


def _begin_a_long_resync(three: Three, source: Node) -> None:
    """Let `c` reach only this node, whose reads do not return for now."""
    source.held.add("reads")
    three.rejoin(source, three.c)
    three.until(lambda: three.c.phase_towards(source) is Phase.TARGET)


def _expect_the_same_source(three: Three, source: Node) -> None:
    """`c` finishes its resync on one connection, although it meets the other side meanwhile."""
    c = three.c
    connection = c.core.state.peers[source.name].connection_number
    three.world.trio.parted.clear()
    three.run(1.0)
    source.release()
    three.until(lambda: not c.core.record.inconsistent)
    peer = c.core.state.peers.get(source.name)
    if peer is None or peer.connection_number != connection:
        raise Violation(Rule.LIVENESS, "the other side of the fork has interrupted the resync")


@case
def a_target_of_a_forced_node_returns_to_the_primary_that_has_written(three: Three) -> None:
    _force_the_secondary_beside_a_lone_primary(three)
    _begin_a_long_resync(three, three.b)
    three.world.trio.parted.clear()
    three.until(lambda: not three.b.core.is_primary)
    three.b.release()
    _await_three(three)
    three.a.ledger.check(three.c.data.image, three.c.name)


@case
def a_forced_primary_does_not_take_the_target_of_the_other_primary(three: Three) -> None:
    _force_the_secondary_beside_a_lone_primary(three)
    three.write(three.b)
    _begin_a_long_resync(three, three.a)
    _expect_the_same_source(three, three.a)


@case
def the_other_primary_does_not_take_the_target_of_a_forced_primary(three: Three) -> None:
    _force_the_secondary_beside_a_lone_primary(three)
    three.write(three.b)
    _begin_a_long_resync(three, three.b)
    _expect_the_same_source(three, three.b)


def _lose_the_new_secondary_of_a_forced_primary(three: Three) -> None:
    """`c` joins `b` and is cut off at once. etcd answers, but still names the generation of `a`."""
    b, c = three.b, three.c
    _force_the_secondary_beside_a_lone_primary(three)
    three.write(b)
    three.rejoin(b, c)
    three.until(lambda: c.core.record.generation.id == b.core.record.generation.id)
    three.until(lambda: len(c.core.record.generation.members) == 2)
    three.part(b, c)
    three.run(3.0)


@case
def a_forced_primary_that_loses_its_new_secondary_continues(three: Three) -> None:
    _lose_the_new_secondary_of_a_forced_primary(three)
    three.write(three.b)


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
