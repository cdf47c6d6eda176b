"""A node is stopped, replaced or reconfigured while another fault lasts.

`python -m tests.sim.three.setback_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import replace

from repl.core.actions import Exchange
from repl.core.failover.forcing import FORCED_WAIT_S
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from tests.sim.disk import Operation
from tests.sim.failover import blockers
from tests.sim.three.cases import FAILOVER_S, Three, in_sync
from tests.sim.violation import Rule, Violation

CASES: dict[str, Callable[[Three], None]] = {}


def case(play: Callable[[Three], None]) -> Callable[[Three], None]:
    CASES[play.__name__] = play
    return play


# A primary is stopped while its link to the secondary is silent.


def _replace_a_stopping_primary(three: Three) -> None:
    """`b` takes over and makes `c` its secondary, while `a` still waits for `b` to flush."""
    a, b, c = three.a, three.b, three.c
    three.write(a)
    three.world.trio.parted.add(frozenset((a.name, b.name)))
    three.delay(a, b, 60.0)
    three.delay(b, a, 60.0)
    three.run(2.0)
    a.stop()
    three.until(lambda: b.serving and c.node_id in b.core.record.generation.members)


@case
def a_primary_that_is_storing_its_demotion_makes_no_generation(three: Three) -> None:
    a = three.a
    generation_id = a.core.record.generation.id
    a.demote(lambda _verdict: None)
    three.until(lambda: not a.core.record.is_primary)
    a.held.add("commits")
    three.stop(three.c)
    three.run(0.5)
    if a.core.record.generation.id != generation_id:
        raise Violation(Rule.PROTOCOL, f"{a.name} will announce a generation as a secondary")
    a.release()
    three.write(three.b)


@case
def a_resync_target_that_is_being_removed_learns_of_a_new_generation(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.stop(c)
    three.stop(b)
    three.write(a)
    c.start()
    three.until(lambda: a.phase_towards(c) is Phase.SOURCE)
    three.delay(c, a, 2.0)
    b.start()
    three.until(lambda: a.phase_towards(b) is Phase.JOINING)
    three.world.trio.place(a, (b.name,))
    three.write(a)
    three.run(1.0)
    three.world.trio.place(a, (b.name, c.name))


@case
def a_replaced_primary_finishes_its_stop(three: Three) -> None:
    _replace_a_stopping_primary(three)
    three.write(three.b)
    three.flush(three.b)
    three.until(lambda: three.a.laws.record.alone)


@case
def a_replaced_primary_does_not_take_its_successor_for_another_cluster(three: Three) -> None:
    a, b = three.a, three.b.core
    # It still counts itself as connected when it reads the successor's record.
    a.core.state.timeouts = replace(a.core.state.timeouts, peer_timeout_s=8.0)
    _replace_a_stopping_primary(three)
    three.until(lambda: b.state.contact.recorded.id == b.record.generation.id)
    a.turn(a.core.parts.failover.arbiter.refresh)
    three.run(0.1)
    if "RECORD_FOREIGN" not in blockers(a):
        raise Violation(Rule.LIVENESS, f"{a.name} reports {blockers(a)}")


@case
def a_replaced_primary_that_was_stopped_returns_as_outdated(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    _replace_a_stopping_primary(three)
    three.until(lambda: not a.running)
    three.write(b)
    three.part(a, b, c)
    a.start()
    three.run(3.0)
    if not a.laws.record.outdated or "--peer-dead" in a.core.status()["next"]:
        raise Violation(Rule.STALE, f"{a.name} advises: {a.core.status()['next']}")


# The secondary returns blank, and the primary can get no claim.


def _wait_beside_a_blank_secondary(three: Three) -> None:
    a, b = three.a, three.b
    three.power_off(b)
    three.world.replace_disk(b, blank=True)
    b.start()
    three.run(FAILOVER_S)
    if a.core.parts.failover.wait is None or a.core.peer_hello is None:
        raise Violation(Rule.CLAIM, f"{a.name} does not wait for a claim beside {b.name}")


@case
def peer_dead_rules_out_the_former_replica_of_a_blank_secondary(three: Three) -> None:
    a, b = three.a, three.b
    three.write(a)
    three.world.register.wipe(None)
    _wait_beside_a_blank_secondary(three)
    three.world.promote(a, PromoteRequest(peer_dead=b.name))
    three.until(lambda: a.core.parts.failover.wait is None, FORCED_WAIT_S + 2.0)
    three.write(a)


@case
def the_advice_ends_the_wait_beside_a_blank_secondary(three: Three) -> None:
    three.write(three.a)
    three.world.register.wipe(None)
    _wait_beside_a_blank_secondary(three)
    if three.a.core.status()["next"].startswith(f"bring {three.b.name} back"):
        raise Violation(Rule.ADVICE, f"{three.b.name} is connected, and is to be brought back")


@case
def peer_dead_does_not_rule_out_the_successor_of_a_blank_secondary(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    three.hide_etcd(a)
    three.part(a, b, c)
    three.await_pair(b, c)
    three.write(b)
    three.flush(b)
    three.power_off(b)
    three.write(c)
    three.part(b, c)
    three.rejoin(a, b)
    _wait_beside_a_blank_secondary(three)
    three.world.promote(a, PromoteRequest(peer_dead=b.name))
    three.run(FORCED_WAIT_S + 2.0)
    three.try_to_write(a)


# The primary's disk fails in an exchange.


def _fail_before_the_follower_learns_of_an_exchange(three: Three) -> None:
    a, c = three.a, three.c
    three.write(a)
    a.command(Exchange())
    three.until(lambda: c.node_id in a.core.record.generation.members)
    three.part(a, c)
    a.data.failing.add(Operation.READ)
    three.run(0.3)  # the former secondary may reconnect, and become the target of a resync
    if not a.core.failed:
        a.turn(lambda: a.disk_failed("the disk does not read"))
    three.rejoin(a, c)


@case
def a_node_takes_over_from_a_primary_that_fails_in_an_exchange(three: Three) -> None:
    _fail_before_the_follower_learns_of_an_exchange(three)
    three.until(lambda: three.b.serving or three.c.serving)


@case
def the_advice_recovers_from_a_primary_that_fails_in_an_exchange_without_etcd(three: Three) -> None:
    three.hide_etcd(three.a)
    three.run(3.0)
    _fail_before_the_follower_learns_of_an_exchange(three)


# The settings change while a node is down.


@case
def a_member_that_starts_with_settings_without_its_peer_keeps_that_peer(three: Three) -> None:
    a, b, c = three.a, three.b, three.c
    trio = three.world.trio
    three.write(a)
    trio.place(b, (a.name,))
    three.until(lambda: not b.laws.record.peer_name)
    three.power_off(a)
    three.power_off(b)
    trio.place(b, (c.name,))
    b.start()
    trio.place_all()
    a.start()
    three.until(lambda: a.serving or b.serving)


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
