"""With `heal`, a read has got a damaged block while the peer with the good copy was away.

`python -m tests.sim.healing.served_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from unittest import mock

from repl.core import actions
from repl.core.model.read_check import Answer, ReadCheck
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.verify import checked_reads
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.read_cases import begin_write, check_reads, expect, read, verify_alone
from tests.sim.ledger import Op, OpKind
from tests.sim.violation import Rule, Violation

CASES: dict[str, Callable[[Pair], None]] = {}


def case(play: Callable[[Pair], None]) -> Callable[[Pair], None]:
    CASES[play.__name__] = play
    return play


def serve_damage(pair: Pair, offset: int = AT) -> None:
    pair.checker.plant(pair.primary, offset, 1)
    expect(read(pair.scenario, offset) is Answer.SERVE, Rule.ACCUSED, "it is not served")


def change(pair: Pair, offset: int, length: int, kind: OpKind = OpKind.WRITE) -> Op:
    (op,) = seeds.ask(pair.scenario, [(kind, offset, length)], 30.0)
    expect(op.ended is not None, Rule.LIVENESS, f"{op} does not end")
    return op


def restart_primary(pair: Pair) -> None:
    """Start the stopped or crashed primary, and promote it without its peer."""
    pair.until(lambda: not pair.primary.running)
    pair.primary.start()
    pair.scenario.run(30.0)  # a node that has just started waits for its peer
    pair.world.promote(pair.primary)
    pair.until(lambda: pair.primary.serving)
    check_reads(pair.primary, ReadCheck.HEAL)


def expect_good_copy(pair: Pair) -> None:
    """Bring the peer back. No read may then get the damage, on either node."""
    pair.secondary.start()
    pair.until(pair.world.established)
    read(pair.scenario)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect(not disk_of(pair.secondary).flaws, Rule.READ_DAMAGE, "the good copy is overwritten")
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the damage passes for data")


@case
def a_partial_write_spares_the_good_copy(pair: Pair) -> None:
    serve_damage(pair)
    change(pair, AT + 1024, 512)
    expect_good_copy(pair)


@case
def a_partial_trim_spares_the_good_copy(pair: Pair) -> None:
    serve_damage(pair)
    change(pair, AT + 1024, 2 * BLOCK_BYTES, OpKind.TRIM)
    expect_good_copy(pair)


@case
def a_partial_write_is_healed_first_once_the_peer_is_back(pair: Pair) -> None:
    serve_damage(pair)
    with mock.patch.object(checked_reads, "RETRY_S", float("inf")):
        pair.secondary.start()
        pair.until(pair.world.established)
        expect(change(pair, AT + 1024, 512).acked, Rule.CONVERGENCE, "the write fails")
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_crash_under_an_intent_spares_the_good_copy(pair: Pair) -> None:
    serve_damage(pair)
    change(pair, AT + BLOCK_BYTES, BLOCK_BYTES)
    pair.primary.crash()
    restart_primary(pair)
    expect_good_copy(pair)


@case
def a_crash_in_a_whole_write_spares_the_good_copy(pair: Pair) -> None:
    serve_damage(pair)
    begin_write(pair, AT)
    pair.primary.held.add("transfers")
    pair.scenario.run(1.0)
    pair.primary.crash()
    pair.primary.release()
    restart_primary(pair)
    pair.secondary.start()
    pair.until(pair.world.established)
    is_hidden = disk_of(pair.primary).flaws and not pair.primary.core.has_damage(AT, BLOCK_BYTES)
    expect(not is_hidden, Rule.READ_DAMAGE, "the damage passes for data")


@case
def a_partial_write_after_a_restart_spares_the_good_copy(pair: Pair) -> None:
    serve_damage(pair)
    pair.primary.stop()
    restart_primary(pair)
    change(pair, AT + 1024, 512)
    expect_good_copy(pair)


@case
def a_partial_write_after_a_switch_hides_nothing(pair: Pair) -> None:
    serve_damage(pair)
    with mock.patch.object(checked_reads, "RETRY_S", float("inf")):
        pair.secondary.start()
        pair.until(pair.world.established)
        pair.primary.demote(lambda _verdict: None)
        pair.until(lambda: pair.world.primary() is None)
        pair.scenario.run(1.0)
        pair.world.promote(pair.secondary)
        pair.until(lambda: pair.secondary.serving)
        change(pair, AT + 1024, 512)
        pair.scenario.run(10.0)
    is_hidden = disk_of(pair.primary).flaws and not pair.primary.core.has_damage(AT, BLOCK_BYTES)
    expect(not is_hidden, Rule.READ_DAMAGE, "the write hides the damage")


def read_during_the_wait_for_the_peer(pair: Pair) -> None:
    """Return while a read that has met a mismatch waits for a peer that has just crashed."""
    pair.secondary.start()
    pair.until(pair.world.established)
    change(pair, AT + BLOCK_BYTES, BLOCK_BYTES)
    pair.secondary.crash()
    pair.checker.plant(pair.primary, AT, 1)
    (op,) = seeds.ask(pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 0.5)
    assert not op.acked


@case
def a_crash_during_the_check_hides_nothing(pair: Pair) -> None:
    read_during_the_wait_for_the_peer(pair)
    pair.primary.crash()
    pair.primary.start()
    pair.scenario.run(1.0)
    expect(pair.primary.core.damaged, Rule.READ_DAMAGE, "the damage passes for data")


def is_refused(pair: Pair, offset: int = AT, length: int = BLOCK_BYTES) -> bool:
    before = pair.checker.reached["read lost"]
    read(pair.scenario, offset, length)
    return pair.checker.reached["read lost"] > before


@case
def later_reads_are_served_too(pair: Pair) -> None:
    serve_damage(pair)
    change(pair, AT + 1024, 512)
    pair.scenario.run(3 * checked_reads.RETRY_S)
    expect(not is_refused(pair), Rule.ACCUSED, "the read fails")
    expect(not is_refused(pair, AT + 512, 512), Rule.ACCUSED, "the read of a part fails")


@case
def a_verify_makes_the_reads_fail(pair: Pair) -> None:
    serve_damage(pair)
    verify_alone(pair)
    expect(is_refused(pair), Rule.READ_DAMAGE, "the read gets confirmed damage")


@case
def the_last_check_of_a_stopped_verify_makes_the_reads_fail(pair: Pair) -> None:
    serve_damage(pair)
    core = pair.primary.core
    pair.primary.command(actions.StartVerify(VerifyOrder(is_alone=True)), lambda _verdict: None)
    pair.until(lambda: core.parts.writes.locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    pair.primary.turn(lambda: core.verification.on_sweep_failed("its time is up"))
    pair.scenario.run(1.0)
    expect(is_refused(pair), Rule.READ_DAMAGE, "the read gets confirmed damage")


@case
def a_demotion_makes_the_reads_fail(pair: Pair) -> None:
    serve_damage(pair)
    answers = []
    pair.primary.demote(answers.append)
    pair.until(lambda: answers)
    pair.world.promote(pair.primary)
    pair.until(lambda: pair.primary.serving)
    expect(is_refused(pair), Rule.READ_DAMAGE, "a verify may have confirmed the damage")


@case
def strict_makes_the_reads_fail(pair: Pair) -> None:
    serve_damage(pair)
    check_reads(pair.primary, ReadCheck.STRICT)
    expect(is_refused(pair, AT + 512, 512), Rule.READ_DAMAGE, "the read gets the damage")


@case
def damage_that_a_verify_has_listed_is_not_served_beside_it(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    verify_alone(pair)
    for offset in (AT - BLOCK_BYTES, AT + BLOCK_BYTES):
        serve_damage(pair, offset)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect(is_refused(pair), Rule.READ_DAMAGE, "the read gets confirmed damage")


@case
def a_proven_loss_makes_the_reads_fail(pair: Pair) -> None:
    serve_damage(pair)
    pair.secondary.start()
    pair.until(pair.world.established)
    pair.checker.plant(pair.secondary, AT, 2)
    expect(is_refused(pair), Rule.READ_DAMAGE, "the read gets a lost block")


@case
def no_part_is_served_beside_a_slow_peer(pair: Pair) -> None:
    serve_damage(pair)
    with mock.patch.object(checked_reads, "RETRY_S", float("inf")):
        pair.secondary.start()
        pair.until(pair.world.established)
        with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=1000.0):
            expect(is_refused(pair, AT + 512, 512), Rule.READ_DAMAGE, "the read gets the damage")


@case
def a_check_changes_the_list_once_for_all_its_blocks(pair: Pair) -> None:
    """Each change of a long list holds up all clients for milliseconds."""
    blocks = range(0, 8 * BLOCK_BYTES, 2 * BLOCK_BYTES)
    for offset in blocks:
        pair.checker.plant(pair.primary, offset, 1)
    read(pair.scenario, 0, blocks.stop)
    told = [line for line in pair.world.log if "DAMAGE_FOUND" in line]
    expect(len(told) == 1, Rule.CONVERGENCE, f"{len(told)} events tell of them")


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    # A background pass would list the damage before any read has met it.
    with paired() as pair, seeds.without_background_passes():
        check_reads(pair.primary, ReadCheck.HEAL)
        pair.lose_secondary()
        CASES[name](pair)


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
