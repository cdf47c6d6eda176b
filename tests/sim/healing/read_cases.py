"""A client reads a block that differs from its digest, and that nobody has listed.

`python -m tests.sim.healing.read_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import replace
from unittest import mock

from repl.core import actions
from repl.core.model import condemned
from repl.core.model.pins import Trust
from repl.core.model.read_check import Answer, ReadCheck
from repl.core.model.verify_jobs import Fetched, VerifyOrder
from repl.core.replication import zeroings
from repl.core.verify import checked_reads, overtaking
from tests.sim import node as nodes
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired, write_without_secondary
from tests.sim.healing.checker import blocks_in, disk_of, work_of
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

CASES: dict[str, Callable[[Pair], None]] = {}


def case(play: Callable[[Pair], None]) -> Callable[[Pair], None]:
    CASES[play.__name__] = play
    return play


def expect(condition: object, rule: Rule, text: str) -> None:
    if not condition:
        raise Violation(rule, text)


def check_reads(node: Node, mode: ReadCheck) -> None:
    reads = work_of(node).reads
    reads.mode = node.core.verification.state.read_check = mode
    reads.misread_share = 0.0


def read(scenario: Scenario, offset: int = AT, length: int = BLOCK_BYTES) -> Answer | None:
    """Return what the core has last said about the read. None if it met no mismatch."""
    node = scenario.world.primary()
    (op,) = seeds.ask(scenario, [(OpKind.READ, offset, length)], 60.0)
    expect(op.acked, Rule.CONVERGENCE, f"{op} does not end")
    return work_of(node).reads.answers.get(op)


def verify_alone(pair: Pair) -> None:
    seeds._order(pair.scenario, pair.primary, VerifyOrder(is_alone=True))
    verification = pair.primary.core.verification
    pair.scenario.run(1.0)
    pair.until(lambda: verification.results.run and not verification.results.running)


def expect_healed(node: Node) -> None:
    expect(not disk_of(node).flaws, Rule.UNHEALED, f"{node.name} keeps its damage")
    expect(not node.core.state.listed, Rule.UNHEALED, "the block stays listed")
    counts = node.core.verification.state.reads
    expect(counts.healed_blocks, Rule.UNHEALED, "no heal is counted")
    expect(not counts.unhealed_blocks, Rule.UNHEALED, "the finding stays")


def expect_unlisted(node: Node) -> None:
    expect(not node.core.state.listed, Rule.ACCUSED, "a suspicion is listed as damage")


@case
def a_read_heals_its_block(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    expect_healed(pair.primary)


def _write_a_part_during_a_check(pair: Pair) -> Op:
    """Have the write wait behind the check that finds its block damaged. Return it once ended."""
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    urgent = pair.primary.core.verification.urgent
    pair.primary.turn(lambda: urgent.fetch([(AT, BLOCK_BYTES)], lambda _fetched: None))
    client.submit(write)
    pair.until(lambda: pair.primary.core.parts.writes.locks.has_blocked_write)
    pair.until(lambda: write.ended is not None)
    return write


@case
def a_partial_write_behind_a_check_has_its_block_healed_first(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    write = _write_a_part_during_a_check(pair)
    expect(write.acked, Rule.CONVERGENCE, "the write fails beside a good replica")
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_partial_write_behind_the_check_that_finds_a_loss_is_rejected(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    pair.checker.plant(pair.secondary, AT, 2)
    write = _write_a_part_during_a_check(pair)
    expect(not write.acked, Rule.READ_DAMAGE, "a write to a part of a lost block succeeds")


@case
def a_partial_write_that_the_check_of_a_loss_has_overtaken_is_rejected(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    pair.checker.plant(pair.secondary, AT, 2)
    core = pair.primary.core
    core.state.intents.limit = 1
    with (
        mock.patch.object(type(core.state.intents), "has_free_slots", return_value=False),
        mock.patch.object(core.verification.replica, "list_damage"),  # only the check finds it
    ):
        (write,) = write_without_secondary(pair, [(AT + 1024, 512)])
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            pair.secondary.start()
        # The resync cannot end before the check does.
        pair.until(lambda: core.parts.writes.locks.overtaking)
        pair.secondary.held.add("commits")
        pair.until(lambda: core.verification.state.damaged)
        pair.secondary.release()
    pair.primary.turn(core.parts.writes.on_slots_freed)
    pair.until(lambda: write.ended is not None)
    expect(not write.acked, Rule.READ_DAMAGE, "a write to a part of a lost block succeeds")


def _write_a_part_after_a_resync_has_skipped_it(pair: Pair, until: Callable[[], object]) -> Op:
    """Have the write keep its lock, and wait for a slot so long. Return it once ended."""
    core = pair.primary.core
    core.state.intents.limit = 1
    with (
        mock.patch.object(type(core.state.intents), "has_free_slots", return_value=False),
        mock.patch.object(overtaking, "begin_checks"),  # the heal comes too late
    ):
        (write,) = write_without_secondary(pair, [(AT + 1024, 512)])
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            pair.secondary.start()
        pair.until(until)
    pair.primary.turn(core.parts.writes.on_slots_freed)
    pair.until(lambda: write.ended is not None)
    return write


@case
def a_partial_write_to_a_block_that_a_resync_has_skipped_has_it_healed_first(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    write = _write_a_part_after_a_resync_has_skipped_it(pair, pair.world.established)
    expect(write.acked, Rule.CONVERGENCE, "the write fails beside a good replica")
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_partial_write_to_a_lost_block_that_a_resync_has_skipped_is_rejected(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    pair.checker.plant(pair.secondary, AT, 2)
    write = _write_a_part_after_a_resync_has_skipped_it(pair, lambda: pair.primary.core.damaged)
    expect(not write.acked, Rule.READ_DAMAGE, "a write to a part of a lost block succeeds")


@case
def a_partial_write_meets_new_damage_in_a_range_that_is_listed_already(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.OFF)
    pair.checker.plant(pair.secondary, AT, 2)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    locks = pair.primary.core.parts.writes.locks
    pair.primary.command(actions.StartVerify(VerifyOrder(is_alone=True)), lambda _verdict: None)
    pair.until(lambda: locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    client.submit(write)
    pair.until(lambda: write.ended is not None)
    expect(not write.acked, Rule.READ_DAMAGE, "a write to a part of a lost block succeeds")


@case
def an_interrupted_heal_lists_its_damage(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    verification = pair.primary.core.verification
    pair.primary.held.add("commits")
    pair.primary.turn(lambda: verification.checked_reads.heal_listed([AT]))
    pair.until(lambda: pair.primary.core.state.rewritten)
    pair.secondary.crash()
    pair.scenario.run(1.0)
    expect(verification.state.damaged, Rule.READ_DAMAGE, "a partial write would hide it")


@case
def a_stopped_self_check_lists_what_its_last_check_finds(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    core = pair.primary.core
    pair.primary.command(actions.StartVerify(VerifyOrder(is_alone=True)), lambda _verdict: None)
    pair.until(lambda: core.parts.writes.locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    pair.primary.turn(lambda: core.verification.on_sweep_failed("its time is up"))
    pair.scenario.run(1.0)
    expect(core.damaged, Rule.READ_DAMAGE, "a partial write would hide it")


@case
def a_repair_lists_new_damage_of_its_source_before_its_cursor_passes(pair: Pair) -> None:
    pair.checker.plant(pair.secondary, AT, 2)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.checker.plant(pair.primary, AT, 1)
    verification = pair.primary.core.verification
    order = VerifyOrder(source=pair.primary.name)
    with mock.patch.object(type(verification), "on_compared"):
        pair.primary.command(actions.StartVerify(order), lambda _verdict: None)
        pair.scenario.run(2.0)
    listed = verification.results.damage_of(pair.primary.core.record.node_id).ranges
    expect(listed, Rule.READ_DAMAGE, "it is not listed")
    run = verification.results.run
    expect(run and "new damage" in run.reason, Rule.READ_DAMAGE, "the repair does not stop for it")


@case
def a_verify_keeps_damage_listed_that_was_found_after_its_read(pair: Pair) -> None:
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    verification = pair.primary.core.verification
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=2.0):
        pair.primary.command(actions.StartVerify(VerifyOrder()), lambda _verdict: None)
        pair.scenario.run(1.0)
    pair.checker.plant(pair.primary, AT, 1)
    pair.primary.turn(lambda: verification.urgent.fetch([(AT, BLOCK_BYTES)], lambda _fetched: None))
    pair.until(lambda: verification.results.damaged)
    pair.until(lambda: verification.results.running is None)
    expect(verification.results.damaged, Rule.READ_DAMAGE, "the damage has left the list")


@case
def a_partial_write_behind_the_check_of_a_verify_has_its_block_healed_first(pair: Pair) -> None:
    # Only nodes that have exchanged their results take the next order at once.
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.checker.plant(pair.primary, AT, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    locks = pair.primary.core.parts.writes.locks
    pair.primary.command(actions.StartVerify(VerifyOrder()), lambda _verdict: None)
    pair.until(lambda: locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    client.submit(write)
    pair.until(lambda: write.ended is not None)
    expect(write.acked, Rule.CONVERGENCE, "the write fails beside a good replica")
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_secondary_knows_what_a_running_verify_has_found_before_a_partial_write(pair: Pair) -> None:
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.checker.plant(pair.secondary, AT, 1)
    work_of(pair.secondary).refuses_repairs = True
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    core = pair.primary.core
    order = VerifyOrder(offset=AT, length=8 * BLOCK_BYTES, rate_bytes_per_s=BLOCK_BYTES)
    pair.primary.command(actions.StartVerify(order), lambda _verdict: None)
    pair.until(lambda: core.parts.writes.locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    client.submit(write)
    pair.until(lambda: write.ended is not None)
    is_hidden = disk_of(pair.secondary).flaws and not pair.secondary.core.coverage.condemned.ranges
    expect(not is_hidden, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_secondary_knows_of_a_heal_before_the_partial_write_that_follows(pair: Pair) -> None:
    """With the block still on its list, it could refuse the write and end the connection."""
    pair.checker.plant(pair.secondary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    order = VerifyOrder(offset=AT + BLOCK_BYTES, rate_bytes_per_s=BLOCK_BYTES)
    pair.primary.command(actions.StartVerify(order), lambda _verdict: None)
    verification = pair.secondary.core.verification
    pair.until(lambda: verification.results.running)
    assert verification.state.damaged
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    client.submit(write)
    pair.until(lambda: write.ended is not None)
    assert verification.results.running
    expect(not verification.state.damaged, Rule.ACCUSED, "the healed block is still listed")


def begin_write(pair: Pair, offset: int, kind: OpKind = OpKind.WRITE) -> None:
    """Return when a write has uncovered its block, and waits for its intent."""
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    client.submit(Op(pair.world.next_version(), kind, offset, BLOCK_BYTES, False))
    pair.until(lambda: pair.primary.core.coverage.uncovered.any_in(offset, 1))


def defer_read(pair: Pair, resumed: list[None]) -> bool:
    """Return whether the read of two blocks at `AT` has to wait."""
    defers_read = pair.primary.core.verification.defers_read
    answers: list[bool] = []
    span = AT, 2 * BLOCK_BYTES
    pair.primary.turn(lambda: answers.append(defers_read(span, span, lambda: resumed.append(None))))
    return answers[0]


@case
def a_read_waits_for_the_write_that_has_uncovered_its_damage(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    begin_write(pair, AT)
    resumed: list[None] = []
    if defer_read(pair, resumed):
        pair.until(lambda: resumed)
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the read gets unchecked damage")


def read_beside_a_write_on_a_full_disk(pair: Pair, mode: ReadCheck) -> Op:
    """Return a read of a damaged block, some time after it was sent."""
    check_reads(pair.primary, mode)
    pair.checker.plant(pair.primary, AT, 1)
    pair.primary.held.add("commits")
    begin_write(pair, AT)
    pair.primary.turn(lambda: pair.primary.core.no_space("another write finds no space"))
    (op,) = seeds.ask(pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 0.05)
    return op


@case
def a_strict_read_waits_for_a_write_on_a_full_disk(pair: Pair) -> None:
    op = read_beside_a_write_on_a_full_disk(pair, ReadCheck.STRICT)
    expect(not op.acked, Rule.READ_DAMAGE, "the read gets unchecked damage")


@case
def any_other_read_goes_on_while_the_disk_is_full(pair: Pair) -> None:
    op = read_beside_a_write_on_a_full_disk(pair, ReadCheck.HEAL)
    expect(op.acked, Rule.LIVENESS, "the read waits for free space")


@case
def a_mismatch_is_no_sector_error(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    sectors = pair.primary.core.verification.state.sectors
    expect(not sectors.has_recent_errors, Rule.BAD_SECTOR, "it counts as a sector error")


@case
def a_read_heals_listed_damage(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    read(pair.scenario)
    pair.scenario.run(2.0)
    expect_healed(pair.primary)


@case
def a_misread_is_only_read_again(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    work_of(pair.primary).reads.misread_share = 1.0
    expect(read(pair.scenario) is Answer.WAIT, Rule.ACCUSED, "the second attempt is not trusted")
    expect(pair.primary.core.verification.results.is_blank, Rule.ACCUSED, "something is found")


@case
def heal_serves_a_mismatch_without_a_peer(pair: Pair) -> None:
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    expect(read(pair.scenario) is Answer.SERVE, Rule.ACCUSED, "it is not served")


@case
def strict_fails_a_mismatch_that_no_check_resolves(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    with mock.patch.object(checked_reads, "ATTEMPTS_MAX", 0):
        expect(read(pair.scenario) is Answer.FAIL, Rule.READ_DAMAGE, "it does not fail")


@case
def heal_fails_a_mismatch_that_no_check_resolves_beside_a_peer(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    with mock.patch.object(checked_reads, "ATTEMPTS_MAX", 0):
        expect(read(pair.scenario) is Answer.FAIL, Rule.READ_DAMAGE, "it does not fail")


def _fail_a_strict_read(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)


@case
def strict_fails_a_mismatch_without_a_peer(pair: Pair) -> None:
    _fail_a_strict_read(pair)
    expect(pair.checker.reached["read lost"], Rule.READ_DAMAGE, "it does not fail")


@case
def strict_lists_a_mismatch_without_a_peer(pair: Pair) -> None:
    _fail_a_strict_read(pair)
    expect(pair.primary.core.damaged, Rule.READ_DAMAGE, "a partial write would hide it")


def _write_a_part_behind_a_strict_read(
    pair: Pair, silence_peer: Callable[[], None], before_write: Callable[[], None] = lambda: None
) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    pair.checker.plant(pair.primary, AT, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    silence_peer()
    reading = Op(pair.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False)
    client.submit(reading)
    pair.scenario.run(0.3)
    before_write()
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    client.submit(write)
    pair.until(lambda: write.ended is not None and reading.ended is not None)
    expect(not write.acked, Rule.READ_DAMAGE, "the write hides the damage")


@case
def strict_lists_a_mismatch_before_it_waits_for_the_peer(pair: Pair) -> None:
    def disconnect() -> None:
        pair.secondary.crash()
        pair.until(lambda: not pair.primary.core.state.peers[pair.secondary.name].connected)

    def expect_listed() -> None:
        expect(pair.primary.core.damaged, Rule.READ_DAMAGE, "a crash would hide the damage")

    _write_a_part_behind_a_strict_read(pair, disconnect, expect_listed)


@case
def strict_lists_a_mismatch_whose_peer_does_not_answer(pair: Pair) -> None:
    _write_a_part_behind_a_strict_read(pair, lambda: pair.world.network.stall(*pair.world.names))


@case
def strict_lists_a_mismatch_although_the_generation_changes(pair: Pair) -> None:
    """The disk is so slow that the primary continues alone before it has read the block again."""
    primary = pair.primary
    check_reads(primary, ReadCheck.STRICT)
    pair.checker.plant(primary, AT, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(primary)
    pair.world.network.stall(*pair.world.names)
    client.submit(Op(pair.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False))
    # Only a write that waits for the peer makes the primary continue alone.
    client.submit(Op(pair.world.next_version(), OpKind.WRITE, 0, BLOCK_BYTES, False))
    pair.scenario.run(0.3)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    client.submit(write)
    pair.scenario.run(0.3)
    primary.held.add("reads")
    commits = primary.core.state.commits
    former_id = commits.generation_id
    pair.secondary.crash()
    pair.until(lambda: commits.generation_id != former_id)
    pair.scenario.run(0.3)
    primary.release()
    pair.until(lambda: write.ended is not None)
    expect(not write.acked, Rule.READ_DAMAGE, "the write hides the damage")


def _meet_a_mismatch(pair: Pair) -> None:
    """Report a mismatch at `AT`, as a read does that has just come back from the disk."""
    verification = pair.primary.core.verification
    pair.primary.turn(lambda: verification.judge_read(AT, {AT: b"rot"}, lambda: None))


def _meet_a_mismatch_behind(pair: Pair, *requests: tuple[OpKind, int, int]) -> None:
    """Keep these requests from the disk until then. The last changes a part of that block."""
    primary = pair.primary
    pair.checker.plant(primary, AT + 1024, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(primary)
    primary.held |= {"transfers", "zeroings"}
    ops = [Op(pair.world.next_version(), *request, False) for request in requests]
    for op in ops:
        client.submit(op)
        pair.scenario.run(0.3)
    assert ops[-1].ended is None and not primary.core.coverage.uncovered.any_in(AT, 1)
    _meet_a_mismatch(pair)
    primary.release()
    pair.until(lambda: all(op.acked for op in ops))
    expect(not disk_of(primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_partial_write_that_waits_for_another_hides_no_later_mismatch(pair: Pair) -> None:
    next_block = OpKind.WRITE, AT + BLOCK_BYTES, BLOCK_BYTES
    _meet_a_mismatch_behind(pair, next_block, (OpKind.WRITE, AT + 3072, 2048))


@case
def a_partial_trim_in_its_survey_hides_no_later_mismatch(pair: Pair) -> None:
    _meet_a_mismatch_behind(pair, (OpKind.TRIM, AT + 3072, 2048))


@case
def the_rest_of_a_zeroing_hides_no_later_mismatch(pair: Pair) -> None:
    pair.primary.core.parts.writes.trims.peer_saves = lambda: True
    with mock.patch.object(zeroings, "PIECE_BYTES", 8 * BLOCK_BYTES):
        _meet_a_mismatch_behind(pair, (OpKind.ZERO, 0, AT + 512))


def _write_a_part_after_a_mismatch(pair: Pair, mode: ReadCheck) -> Op:
    check_reads(pair.primary, mode)
    pair.checker.plant(pair.primary, AT, 1)
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    _meet_a_mismatch(pair)
    write = Op(pair.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    client.submit(write)
    return write


@case
def a_partial_write_outwaits_every_interruption_of_a_check(pair: Pair) -> None:
    pair.primary.held.add("reads")
    write = _write_a_part_after_a_mismatch(pair, ReadCheck.STRICT)
    pair.scenario.run(10 * pair.world.timeouts.peer_timeout_s)
    pair.primary.release()
    pair.until(lambda: write.ended is not None)
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_check_that_holds_a_write_ends_on_a_slow_disk(pair: Pair) -> None:
    delay_s = 1.5 * pair.world.timeouts.peer_timeout_s
    with mock.patch.object(work_of(pair.primary), "_delay_s", return_value=delay_s):
        write = _write_a_part_after_a_mismatch(pair, ReadCheck.STRICT)
        pair.until(lambda: write.ended is not None, 120.0)


@case
def a_slow_disk_is_healed_before_a_partial_write(pair: Pair) -> None:
    delay_s = 1.5 * pair.world.timeouts.peer_timeout_s
    with mock.patch.object(work_of(pair.primary), "_delay_s", return_value=delay_s):
        write = _write_a_part_after_a_mismatch(pair, ReadCheck.HEAL)
        pair.until(lambda: write.ended is not None, 240.0)
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_check_that_holds_a_write_ends_beside_a_slow_peer(pair: Pair) -> None:
    delay_s = 0.75 * pair.world.timeouts.peer_timeout_s
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=delay_s):
        write = _write_a_part_after_a_mismatch(pair, ReadCheck.HEAL)
        pair.until(lambda: write.acked, 240.0)


@case
def a_check_ends_beside_a_slow_peer_that_keeps_answering(pair: Pair) -> None:
    # Each answer comes within the time of a check, but the two that a heal needs do not.
    delay_s = 2 * pair.world.timeouts.peer_timeout_s
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=delay_s):
        write = _write_a_part_after_a_mismatch(pair, ReadCheck.HEAL)
        pair.until(lambda: write.acked, 600.0)


@case
def a_partial_write_on_a_full_disk_waits_for_a_slow_peer(pair: Pair) -> None:
    delay_s = 1.5 * pair.world.timeouts.peer_timeout_s
    pair.primary.turn(lambda: pair.primary.core.no_space("another write finds no space"))
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=delay_s):
        write = _write_a_part_after_a_mismatch(pair, ReadCheck.HEAL)
        pair.scenario.run(10 * delay_s)
    pair.primary.turn(pair.primary.core.space_back)
    pair.until(lambda: write.ended is not None)
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_check_does_not_outwait_a_write_on_a_full_disk(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    core, resumed = pair.primary.core, []
    pair.primary.held.add("commits")
    begin_write(pair, AT)
    pair.primary.turn(lambda: core.no_space("another write finds no space"))
    pair.primary.turn(
        lambda: core.verification.judge_read(AT, {AT: b"rot"}, lambda: resumed.append(AT))
    )
    pair.scenario.run(20 * pair.world.timeouts.peer_timeout_s)
    expect(resumed, Rule.LIVENESS, "the read waits for free space")


def _hold_up_with_writes(pair: Pair, check: Callable[[], object]) -> None:
    """Keep writes to the block before `AT` from the disk, while a check waits for them."""
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    pair.primary.held.add("transfers")
    for _ in range(2):  # a write that waits for another shortens the time of a check
        version = pair.world.next_version()
        client.submit(Op(version, OpKind.WRITE, AT - BLOCK_BYTES, BLOCK_BYTES, False))
    pair.scenario.run(0.3)
    pair.primary.turn(check)
    pair.scenario.run(1.5 * pair.world.timeouts.peer_timeout_s)
    pair.primary.release()
    pair.scenario.run(2.0)


@case
def a_check_that_writes_have_held_up_still_asks_the_peer(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    mismatches = dict.fromkeys([AT - 2 * BLOCK_BYTES, AT], b"rot")
    judge_read = pair.primary.core.verification.judge_read
    _hold_up_with_writes(pair, lambda: judge_read(AT, mismatches, lambda: None))
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the read gets the damage")


@case
def a_fetch_that_writes_have_held_up_calls_no_block_lost(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    span = AT - BLOCK_BYTES, 2 * BLOCK_BYTES
    found: list[Fetched] = []
    urgent = pair.primary.core.verification.urgent
    _hold_up_with_writes(pair, lambda: urgent.fetch([span], found.append))
    expect(not found[0].lost, Rule.READ_DAMAGE, "the read fails beside a good replica")


@case
def a_strict_read_gets_its_block_from_a_peer_that_is_back_in_time(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    pair.checker.plant(pair.primary, AT, 1)
    pair.secondary.crash()
    pair.until(lambda: not pair.primary.core.state.peers[pair.secondary.name].connected)
    pair.secondary.start()
    read(pair.scenario)
    expect(not pair.checker.reached["read lost"], Rule.READ_DAMAGE, "it fails")
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect_healed(pair.primary)


@case
def a_returning_peer_heals_what_strict_has_listed(pair: Pair) -> None:
    _fail_a_strict_read(pair)
    pair.secondary.start()
    pair.until(pair.world.established)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect_healed(pair.primary)


@case
def a_returning_peer_heals_a_served_mismatch(pair: Pair) -> None:
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    pair.secondary.start()
    pair.until(pair.world.established)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect_healed(pair.primary)


@case
def a_returning_peer_heals_more_blocks_than_one_round_takes(pair: Pair) -> None:
    blocks = range(0, 8 * BLOCK_BYTES, BLOCK_BYTES)
    pair.lose_secondary()
    for offset in blocks:
        pair.checker.plant(pair.primary, offset, 1)
    read(pair.scenario, 0, blocks.stop)
    with mock.patch.object(checked_reads, "RETRIED_MAX", 1):
        pair.secondary.start()
        pair.until(pair.world.established)
        pair.scenario.run(2 * checked_reads.RETRY_S)
    expect_healed(pair.primary)


@case
def only_the_first_read_waits_for_a_crashed_peer(pair: Pair) -> None:
    pair.secondary.crash()
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    wait_s = pair.world.timeouts.peer_timeout_s / 2
    (op,) = seeds.ask(pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], wait_s)
    expect(op.acked, Rule.CONVERGENCE, "the second read waits too")


@case
def only_the_first_read_of_listed_damage_waits_for_a_crashed_peer(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.secondary.crash()
    pair.fetch()
    began_s = pair.world.clock.now_s
    expect(pair.fetch().lost, Rule.READ_DAMAGE, "the second read does not fail")
    waited_s = pair.world.clock.now_s - began_s
    expect(waited_s < pair.world.timeouts.peer_timeout_s / 2, Rule.CONVERGENCE, "it waits too")


@case
def a_read_waits_for_a_slow_peer_that_stays_in_sync(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    timeout_s = pair.world.timeouts.peer_timeout_s
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    op = Op(pair.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False)
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=20 * timeout_s):
        client.submit(op)
        pair.scenario.run(15 * timeout_s)
    assert pair.world.established()
    expect(op.ended is None, Rule.READ_DAMAGE, "the read gets the damage")
    pair.until(lambda: op.acked, 40 * timeout_s)
    expect_healed(pair.primary)


@case
def a_read_stops_waiting_for_a_slow_peer_that_is_lost(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    timeout_s = pair.world.timeouts.peer_timeout_s
    pair.world.clock.after(9 * timeout_s, pair.secondary.crash)
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=100 * timeout_s):
        expect(read(pair.scenario) is Answer.SERVE, Rule.CONVERGENCE, "the read is not served")


@case
def a_held_read_asks_the_peer_that_has_returned_since_its_check(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    freezes = pair.primary.core.parts.writes.freezes
    client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(pair.primary)
    op = Op(pair.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False)
    pair.secondary.crash()
    client.submit(op)
    pair.until(lambda: op in work_of(pair.primary).reads.answers)
    freezes.freeze("any reason")
    pair.until(lambda: freezes.held)
    with mock.patch.object(checked_reads, "RETRY_S", float("inf")):
        pair.secondary.start()
        pair.until(pair.world.established)
        pair.primary.turn(lambda: freezes.thaw("any reason"))
        pair.until(lambda: op.acked)
        pair.scenario.run(1.0)
    expect(not disk_of(pair.primary).flaws, Rule.READ_DAMAGE, "the read gets the damage")


@case
def a_read_waits_again_for_a_peer_that_has_been_back(pair: Pair) -> None:
    pair.secondary.crash()
    pair.checker.plant(pair.primary, 0, 1)
    read(pair.scenario, 0)
    pair.secondary.start()
    pair.until(pair.world.established)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    pair.secondary.crash()
    pair.checker.plant(pair.primary, AT, 1)
    pair.world.clock.after(1.0, pair.secondary.start)
    expect(read(pair.scenario) is Answer.WAIT, Rule.READ_DAMAGE, "it gets the damaged block")


@case
def a_verify_ends_the_finding_at_once(pair: Pair) -> None:
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    with mock.patch.object(checked_reads, "RETRY_S", float("inf")):
        verify_alone(pair)
    counts = pair.primary.core.verification.state.reads
    expect(not counts.unhealed_blocks, Rule.UNHEALED, "the finding stays")


@case
def a_write_ends_the_finding(pair: Pair) -> None:
    pair.lose_secondary()
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
    pair.scenario.run(2 * checked_reads.RETRY_S)
    counts = pair.primary.core.verification.state.reads
    expect(not counts.unhealed_blocks, Rule.UNHEALED, "the finding stays")


@case
def strict_serves_a_block_in_which_the_replicas_agree(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    for node in (pair.primary, pair.secondary):
        pair.checker.plant(node, AT, 1)
    expect(read(pair.scenario) is Answer.SERVE, Rule.ACCUSED, "it is not served")
    expect_unlisted(pair.primary)
    pair.lose_secondary()
    pair.scenario.run(2 * checked_reads.RETRY_S)
    expect(read(pair.scenario) is Answer.SERVE, Rule.ACCUSED, "the agreement is forgotten")


@case
def an_agreement_holds_only_for_that_content(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    for node in (pair.primary, pair.secondary):
        pair.checker.plant(node, AT, 1)
    read(pair.scenario)
    pair.checker.plant(pair.primary, AT + 512, 1)
    read(pair.scenario)
    expect(pair.primary.core.damaged, Rule.READ_DAMAGE, "other damage passes as agreed")


@case
def a_block_that_no_replica_has_is_listed(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    pair.checker.plant(pair.secondary, AT, 2)
    read(pair.scenario)
    lost = blocks_in(pair.primary.core.verification.results.lost)
    expect(lost == {AT}, Rule.READ_DAMAGE, "the block is not listed as lost")


@case
def a_lost_block_is_listed_although_no_more_can_be_condemned(pair: Pair) -> None:
    with mock.patch.object(condemned, "RANGES_MAX", 0):
        a_block_that_no_replica_has_is_listed(pair)


@case
def the_peer_supplies_a_block_whose_heal_cannot_be_written(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    work_of(pair.primary).refuses_repairs = True
    read(pair.scenario)
    expect(pair.checker.reached["read from the peer"], Rule.READ_DAMAGE, "no peer supplies it")


@case
def more_reads_than_the_peer_serves_at_once_are_all_healed(pair: Pair) -> None:
    check_reads(pair.primary, ReadCheck.STRICT)
    blocks = range(0, pair.primary.core.served_bytes, BLOCK_BYTES)
    for offset in blocks:
        pair.checker.plant(pair.primary, offset, 1)
    ops = seeds.ask(pair.scenario, [(OpKind.READ, at, BLOCK_BYTES) for at in blocks] * 3, 60.0)
    expect(all(op.acked for op in ops), Rule.CONVERGENCE, "a read does not end")
    expect_healed(pair.primary)


@case
def many_heals_share_their_events(pair: Pair) -> None:
    for offset in range(0, 20 * BLOCK_BYTES, BLOCK_BYTES):
        pair.checker.plant(pair.primary, offset, 1)
        read(pair.scenario, offset)
    pair.scenario.run(10.0)
    told = [line for line in pair.world.log if "DAMAGE_HEALED" in line]
    expect(0 < len(told) < 10, Rule.CONVERGENCE, f"{len(told)} events tell of them")


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    with paired() as pair:
        check_reads(pair.primary, ReadCheck.HEAL)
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
