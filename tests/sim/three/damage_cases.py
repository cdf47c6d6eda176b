"""Three quiet replicas with stored digests, and damage on them.

`python -m tests.sim.three.damage_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest import mock

from repl.core import actions as commands
from repl.core.model.read_check import Answer, ReadCheck
from repl.core.model.timeouts import Timeouts
from repl.core.model.verdict import Verdict
from repl.core.model.verify_jobs import Fetched, VerifyOrder
from repl.core.model.verify_results import Results, RunState
from repl.core.verify import checked_reads
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, Loss
from tests.sim.features import plan_of
from tests.sim.geometry import MIB, Geometry, applied
from tests.sim.healing import seeds
from tests.sim.healing.checker import blocks_in, disk_of, work_of
from tests.sim.healing.read_cases import check_reads, read
from tests.sim.healing.work import KEEPS
from tests.sim.ledger import Op, OpKind
from tests.sim.network import Link
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.three.cases import AT, IDLE_S, Three
from tests.sim.violation import Rule, Violation


class Damaged(Three):
    """Three replicas in sync. The block at `AT` has data, and a digest on each."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        self.checker = scenario.digests
        self.nodes = self.a, self.b, self.c
        self.write_cold()

    def write_cold(self) -> None:
        """Write the block, and wait for its digest on each node that runs."""
        self.write(self.a)
        running = [node for node in self.nodes if node.running]
        self.until(lambda: all(self.checker.stored(node, AT) for node in running), 60.0)
        self.run(IDLE_S)

    def rot(self, *nodes: Node) -> None:
        """Flip the same bit of the block on these nodes."""
        for node in nodes:
            flaw = self.checker.plant(node, AT, 1)
            expect(flaw, Rule.CONVERGENCE, f"the block is still changing on {node.name}")

    def rot_without_proof(self, *nodes: Node) -> None:
        """Flip that bit just after a write, so that the block has no digest."""
        self.write(self.a)
        self.flush(self.a)
        self.rot(*nodes)

    def lose_follower(self) -> None:
        self.stop(self.c)
        self.until(lambda: not self.a.core.record.generation.follower)

    def start_follower(self) -> None:
        self.c.start()
        self.until(lambda: self.world.trio.is_in_sync)

    def switch(self, former: Node, successor: Node) -> None:
        self.await_pair(former, successor)
        former.demote(lambda _verdict: None)
        self.until(lambda: not former.core.is_primary)
        self.run(0.5)
        self.world.promote(successor)
        self.until(lambda: successor.serving)

    def begin(self, order: VerifyOrder, node: Node) -> None:
        """Give an order, and repeat it while the other nodes have not answered."""
        verdicts: list[Verdict] = []
        while not verdicts or verdicts[-1].code == "VOLUME_BUSY":
            node.command(commands.StartVerify(order), verdicts.append)
            self.run(0.05)
        assert verdicts[-1].ok, verdicts[-1]

    def result(self, node: Node) -> Results:
        """Wait for the end of the run, and until the other nodes have heard of it."""
        self.until(lambda: results_of(node).run.state is RunState.FINISHED, 60.0)
        self.run(1.0)
        return results_of(node)

    def verify(self, on: Node | None = None, **fields: Any) -> Results:
        self.begin(VerifyOrder(**fields), on or self.a)
        return self.result(on or self.a)

    def expect_flaws_on(self, *nodes: Node) -> None:
        flawed = [node for node in self.nodes if disk_of(node).flaws]
        expect(flawed == list(nodes), Rule.UNHEALED, f"flaws on {[each.name for each in flawed]}")


def results_of(node: Node) -> Results:
    return node.core.verification.results


def expect(is_true: object, rule: Rule, otherwise: str) -> None:
    if not is_true:
        raise Violation(rule, otherwise)


def expect_listed(node: Node, *damaged: Node) -> None:
    """A node lists the block, and names exactly these replicas as damaged."""
    results = results_of(node)
    named = {each.node_id for each in results.damage if each.ranges}
    is_right = blocks_in(results.ranges) == {AT} and named == {e.node_id for e in damaged}
    expect(is_right, Rule.MISSED_DIFFERENCE, f"{node.name} has {results}")


@contextlib.contextmanager
def with_digests(snapshot_bytes: int = 0) -> Iterator[Damaged]:
    geometry = Geometry(size_bytes=2 * MIB)
    drawn = plan_of(2, ("three",))
    policy = replace(drawn.policies[0], lease_s=4.0, prefer="")
    plan = replace(
        drawn,
        geometry=geometry,
        link=Link(),
        timeouts=Timeouts(),
        clients=0,
        slow=(1.0, 1.0),
        opening=(),
        policies=(policy, policy),
        digests=(KEEPS, KEEPS),
        snapshot_bytes=snapshot_bytes or drawn.snapshot_bytes,
    )
    with applied(geometry), seeds.small_pauses(plan):
        yield Damaged(Scenario(plan))


CASES: dict[str, Callable[[Damaged], None]] = {}


def case(play: Callable[[Damaged], None]) -> Callable[[Damaged], None]:
    CASES[play.__name__] = play
    return play


# All three are in sync.


@case
def damage_on_the_follower_is_found_and_healed(three: Damaged) -> None:
    three.rot(three.c)
    three.verify(on=three.b)
    for node in three.nodes:
        expect_listed(node, three.c)
    healed = three.verify(on=three.c, heals=True)
    three.expect_flaws_on()
    expect(healed.verified_s and not healed.ranges, Rule.UNHEALED, f"the heal has left {healed}")


@case
def the_follower_heals_both_members(three: Damaged) -> None:
    three.rot(three.a, three.b)
    three.verify()
    expect_listed(three.a, three.a, three.b)
    expect(not three.a.core.verification.status()["lost_bytes"], Rule.ACCUSED, "it counts as lost")
    three.verify(heals=True)
    three.expect_flaws_on()


@case
def a_client_reads_the_only_good_copy_from_the_follower(three: Damaged) -> None:
    three.rot(three.a, three.b)
    three.verify()
    found: list[Fetched] = []
    three.a.turn(lambda: three.a.core.verification.fetch_damaged(AT, BLOCK_BYTES, found.append))
    three.until(lambda: found)
    right = [(AT, bytes(three.c.data.image[AT : AT + BLOCK_BYTES]))]
    expect(found[0].patches == right and not found[0].lost, Rule.READ_DAMAGE, "it gets no data")


@case
def a_read_heals_both_members_from_the_follower(three: Damaged) -> None:
    check_reads(three.a, ReadCheck.STRICT)
    three.rot(three.a, three.b)
    read(three.scenario, AT)
    three.expect_flaws_on()


@case
def a_read_is_served_while_the_only_good_copy_is_away(three: Damaged) -> None:
    check_reads(three.a, ReadCheck.HEAL)
    three.lose_follower()
    three.checker.plant(three.a, AT, 1)
    three.checker.plant(three.b, AT, 2)
    expect(read(three.scenario, AT) is Answer.SERVE, Rule.ACCUSED, "two replicas condemn it")
    three.start_follower()
    three.run(2 * checked_reads.RETRY_S)
    expect(not disk_of(three.a).flaws, Rule.UNHEALED, "the follower does not heal it")


@case
def a_sector_that_both_members_cannot_read_comes_from_the_follower(three: Damaged) -> None:
    three.checker.spoil(three.a, AT)
    three.checker.spoil(three.b, AT)
    three.submit(three.a, OpKind.READ)
    three.run(2.0)
    expect(not (disk_of(three.a).bad or disk_of(three.b).bad), Rule.BAD_SECTOR, "it stays bad")


@case
def a_block_is_lost_only_if_all_three_are_damaged(three: Damaged) -> None:
    three.rot(*three.nodes)
    three.verify(heals=True)
    for node in three.nodes:
        expect_listed(node, *three.nodes)
        expect(node.core.verification.status()["lost_bytes"], Rule.MISSED_DIFFERENCE, "not lost")


@case
def two_replicas_do_not_outvote_the_third(three: Damaged) -> None:
    three.rot_without_proof(three.a, three.b)
    three.run(IDLE_S)
    three.verify()
    three.verify(heals=True)
    expect_listed(three.a)
    three.expect_flaws_on(three.a, three.b)


@case
def a_repair_from_the_follower_overwrites_both_members(three: Damaged) -> None:
    three.rot_without_proof(three.a, three.b)
    three.verify()
    repaired = three.verify(on=three.b, source=three.c.name)
    three.expect_flaws_on()
    expect(not repaired.ranges, Rule.REPAIR, f"the repair has left {repaired.ranges}")


@case
def a_repair_leaves_out_damage_of_its_source_that_is_not_listed(three: Damaged) -> None:
    three.rot(three.b)
    three.verify()
    three.checker.plant(three.c, AT, 2)
    three.begin(VerifyOrder(source=three.c.name), three.a)
    three.until(lambda: not results_of(three.a).running, 60.0)
    expect_listed(three.a, three.b, three.c)


@case
def a_repair_leaves_out_damage_of_its_source_that_is_only_condemned(three: Damaged) -> None:
    a, b, _ = three.nodes
    three.rot(b)
    three.verify()
    three.checker.plant(a, AT, 2)
    # An interrupted check leaves that behind on a replica that lacks the digest.
    a.turn(lambda: a.core.verification.digests.condemn([(AT, BLOCK_BYTES)]))
    three.begin(VerifyOrder(source=a.name), a)
    three.until(lambda: not results_of(a).running, 60.0)
    three.expect_flaws_on(a, b)


@case
def a_returning_follower_does_not_make_a_repair_keep_new_damage(three: Damaged) -> None:
    a, b, c = three.nodes
    for offset in range(AT + BLOCK_BYTES, AT + 20 * BLOCK_BYTES, BLOCK_BYTES):
        three.checker.plant(b, offset, 1)  # they keep the repair busy
    three.rot(c)
    three.verify()
    three.lose_follower()
    three.checker.plant(a, AT, 2)
    three.begin(VerifyOrder(source=a.name, rate_bytes_per_s=BLOCK_BYTES), a)
    three.until(lambda: results_of(a).damage_of(a.node_id).ranges)
    three.start_follower()
    three.until(lambda: not results_of(a).running, 60.0)
    expect(not disk_of(b).in_range(AT, BLOCK_BYTES), Rule.SPREAD, "the only good copy is gone")


@case
def an_exchange_keeps_the_list(three: Damaged) -> None:
    three.rot(three.c)
    three.verify()
    three.a.command(commands.Exchange())
    three.await_pair(three.a, three.c)
    three.until(lambda: three.world.trio.is_in_sync)
    expect_listed(three.a, three.c)
    three.verify(heals=True)
    three.expect_flaws_on()


# The follower is away.


@case
def a_partial_write_behind_a_heal_spares_the_good_copy_on_the_absent_follower(
    three: Damaged,
) -> None:
    three.lose_follower()
    three.verify()
    three.checker.plant(three.a, AT, 1)
    three.checker.plant(three.b, AT, 2)
    client = Client(three.world, replace(three.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(three.a)
    write = Op(three.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    three.a.command(commands.StartVerify(VerifyOrder(heals=True)), lambda _verdict: None)
    three.until(lambda: three.a.core.parts.writes.locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    client.submit(write)
    three.until(lambda: write.ended is not None)
    expect(not write.acked, Rule.READ_DAMAGE, "the write hides the damage of both members")


def _write_a_part_behind_a_check(three: Damaged, silent: Node, begin: Callable[[], None]) -> None:
    """Have the write wait for a check to which one node never answers."""
    client = Client(three.world, replace(three.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(three.a)
    write = Op(three.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    three.world.network.stall(silent.name)
    begin()
    three.until(lambda: three.a.core.parts.writes.locks.ranges.overlaps(AT, AT + BLOCK_BYTES))
    client.submit(write)
    three.until(lambda: write.ended is not None, 60.0)
    expect(write.acked, Rule.CONVERGENCE, "the write fails beside a good replica")
    flawed = [node.name for node in three.nodes if disk_of(node).flaws]
    expect(not flawed, Rule.READ_DAMAGE, f"the write hides the damage on {flawed}")


@case
def a_read_finds_its_damage_although_the_follower_is_silent(three: Damaged) -> None:
    check_reads(three.a, ReadCheck.HEAL)
    three.rot(three.a)
    reader = Client(three.world, replace(three.scenario.plan.load, rides=0.0, resend=False))
    reader.attach_to(three.a)
    reading = Op(three.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False)
    _write_a_part_behind_a_check(three, three.c, lambda: reader.submit(reading))


@case
def a_check_finds_the_secondarys_damage_although_the_follower_is_silent(three: Damaged) -> None:
    three.rot(three.b)
    urgent = three.a.core.verification.urgent

    def check() -> None:
        three.a.turn(lambda: urgent.fetch([(AT, BLOCK_BYTES)], lambda _fetched: None))

    _write_a_part_behind_a_check(three, three.c, check)


def _write_a_part_during_a_generation_change(three: Damaged, mode: ReadCheck, for_s: float) -> None:
    primary = three.a
    check_reads(primary, mode)
    three.rot(primary)
    client = Client(three.world, replace(three.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(primary)
    primary.held.add("commits")
    three.stop(three.c)
    three.until(lambda: primary.core.state.is_changing_generation)
    client.submit(Op(three.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False))
    three.run(0.3)
    write = Op(three.world.next_version(), OpKind.WRITE, AT + 1024, 512, False)
    client.submit(write)
    three.run(for_s)
    primary.release()
    three.until(lambda: write.ended is not None, 60.0)
    expect(write.acked, Rule.CONVERGENCE, "the write fails beside a good replica")
    expect(not disk_of(primary).flaws, Rule.READ_DAMAGE, "the write hides the damage")


@case
def a_partial_write_waits_for_the_check_that_a_new_generation_postpones(three: Damaged) -> None:
    _write_a_part_during_a_generation_change(three, ReadCheck.STRICT, 0.3)


@case
def a_check_outwaits_a_slow_change_of_the_generation(three: Damaged) -> None:
    for_s = 1.5 * three.world.timeouts.peer_timeout_s
    _write_a_part_during_a_generation_change(three, ReadCheck.HEAL, for_s)


@case
def a_read_of_listed_damage_outwaits_a_slow_change_of_the_generation(three: Damaged) -> None:
    primary = three.a
    three.rot(primary)
    three.verify()
    primary.held.add("commits")
    three.stop(three.c)
    three.until(lambda: primary.core.state.is_changing_generation)
    found: list[Fetched] = []
    primary.turn(lambda: primary.core.verification.fetch_damaged(AT, BLOCK_BYTES, found.append))
    three.run(1.5 * three.world.timeouts.peer_timeout_s)
    primary.release()
    three.until(lambda: found)
    expect(not found[0].lost, Rule.READ_DAMAGE, "the read fails beside a good replica")


@case
def the_follower_heals_a_read_that_the_secondary_does_not_answer(three: Damaged) -> None:
    check_reads(three.a, ReadCheck.HEAL)
    three.rot(three.a)
    client = Client(three.world, replace(three.scenario.plan.load, rides=0.0, resend=False))
    client.attach_to(three.a)
    with mock.patch.object(work_of(three.b), "_delay_s", return_value=1000.0):
        client.submit(Op(three.world.next_version(), OpKind.READ, AT, BLOCK_BYTES, False))
        three.run(0.3)
        client.submit(Op(three.world.next_version(), OpKind.WRITE, AT + 1024, 512, False))
        three.run(6 * three.world.timeouts.peer_timeout_s)
    expect(not disk_of(three.a).flaws, Rule.UNHEALED, "the follower is never asked")


@case
def a_verify_says_that_the_follower_was_away(three: Damaged) -> None:
    three.lose_follower()
    results = three.verify(on=three.b)
    is_told = results.run.left_out == (three.c.name,) and not results.verified_s
    expect(is_told, Rule.MISSED_DIFFERENCE, f"two of three pass for the volume: {results}")


@case
def a_verify_goes_back_for_a_follower_that_returns(three: Damaged) -> None:
    three.rot(three.c)
    three.lose_follower()
    three.begin(VerifyOrder(rate_bytes_per_s=16 * BLOCK_BYTES), three.a)
    three.until(lambda: results_of(three.a).run.cursor > AT)
    three.start_follower()
    assert results_of(three.a).running is not None
    results = three.verify(rate_bytes_per_s=100 * MIB)
    expect_listed(three.a, three.c)
    expect(results.verified_s and not results.run.left_out, Rule.CONVERGENCE, f"{results}")


@case
def a_replica_that_is_removed_and_added_again_keeps_its_listed_damage(three: Damaged) -> None:
    a, b, c = three.nodes
    three.rot(c)
    three.verify()
    three.lose_follower()
    three.world.trio.place(a, (b.name,), unlinked=c.name)
    three.world.trio.place(b, (a.name,))
    three.until(lambda: not a.core.state.listed)
    three.world.trio.place(a, (b.name, c.name))
    three.world.trio.place(b, (a.name, c.name))
    three.start_follower()
    three.run(IDLE_S)
    expect_listed(a, c)


@case
def two_replicas_do_not_outvote_one_that_is_away(three: Damaged) -> None:
    three.rot_without_proof(three.a, three.b)
    three.verify()
    three.lose_follower()
    three.verify()
    three.run(IDLE_S)
    expect_listed(three.a)
    three.start_follower()
    three.verify(heals=True)
    three.expect_flaws_on(three.a, three.b)


@case
def a_repair_of_the_primary_reaches_a_follower_that_was_away(three: Damaged) -> None:
    three.rot_without_proof(three.a, three.c)
    three.verify()
    three.run(IDLE_S)
    three.lose_follower()
    three.verify(source=three.b.name)
    three.start_follower()
    three.expect_flaws_on()


@case
def a_repair_of_the_primary_reaches_a_replica_that_was_leaving(three: Damaged) -> None:
    a, b, c = three.nodes
    three.rot_without_proof(a, c)
    three.verify()
    three.run(IDLE_S)
    three.world.trio.place(a, (b.name,), c.name)
    three.until(lambda: not a.core.extra_name)
    three.verify(source=b.name)
    three.world.trio.place_all()
    three.until(lambda: three.world.trio.is_in_sync)
    three.expect_flaws_on()


@case
def a_self_check_of_the_absent_follower_keeps_the_members_list(three: Damaged) -> None:
    three.lose_follower()
    three.rot(three.b)
    three.verify()
    three.part(three.c, three.a, three.b)
    three.c.start()
    three.run(1.0)
    for _ in range(2):
        three.verify(on=three.c, is_alone=True)
    three.rejoin(three.a, three.c)
    three.until(lambda: three.world.trio.is_in_sync)
    three.run(2.0)
    for node in three.nodes:
        expect_listed(node, three.b)
        differences = results_of(node).differences
        expect(differences, Rule.MISSED_DIFFERENCE, f"{node.name} forgets the difference")


# A resync of the follower meets damage.


@case
def a_resync_takes_the_only_good_copy_from_the_follower(three: Damaged) -> None:
    three.lose_follower()
    three.rot(three.a, three.b)
    three.a.turn(lambda: three.a.core.state.third.mark_dirty(AT, BLOCK_BYTES))
    three.start_follower()
    three.expect_flaws_on(three.b)


@case
def a_resync_leaves_the_follower_its_older_copy_of_a_lost_block(three: Damaged) -> None:
    three.lose_follower()
    older = bytes(three.c.data.image[AT : AT + BLOCK_BYTES])
    three.write_cold()
    three.rot(three.a, three.b)
    three.start_follower()
    three.run(2.0)
    expect(disk_of(three.c).shown(AT, BLOCK_BYTES) == older, Rule.SPREAD, "it is overwritten")
    expect_listed(three.a, *three.nodes)


@case
def a_part_of_a_lost_block_is_not_written_without_the_follower(three: Damaged) -> None:
    a_resync_leaves_the_follower_its_older_copy_of_a_lost_block(three)
    for step in (three.lose_follower, three.start_follower):
        step()
        for kind in (OpKind.WRITE, OpKind.TRIM):
            (op,) = seeds.ask(three.scenario, [(kind, AT, SECTOR_BYTES)], 30.0)
            expect(op.ended and not op.acked, Rule.LAUNDERED, f"{op} is not rejected")
    expect_listed(three.a, *three.nodes)


@case
def a_listed_block_that_another_primary_wrote_reaches_the_follower(three: Damaged) -> None:
    a, b, c = three.nodes
    three.lose_follower()
    three.write(a, AT + 16 * BLOCK_BYTES)
    three.flush(a)
    c.start()
    while a.core.state.third.missed.blocks is None:
        three.run(0.0005)
    c.crash()
    three.switch(a, b)
    three.write(b)
    three.flush(b)
    three.switch(b, a)
    three.rot(a)  # a resync spares only a block that its source may have wrong
    three.verify()
    three.start_follower()
    is_current = c.data.image[AT : AT + BLOCK_BYTES] == a.data.image[AT : AT + BLOCK_BYTES]
    expect(is_current, Rule.LEDGER, "the follower lacks a write")


@case
def a_listed_block_that_the_follower_lost_after_a_level_reaches_it(three: Damaged) -> None:
    a, b, c = three.nodes
    three.lose_follower()
    three.write(a, AT + 16 * BLOCK_BYTES)
    three.flush(a)
    c.start()
    while a.core.state.third.missed.blocks is None:
        three.run(0.0005)
    c.crash()
    three.switch(a, b)
    three.start_follower()
    c.held.add("syncs")
    three.write(b)
    three.run(2.5)
    three.power_off(c, Loss.ALL)
    c.release()
    three.until(lambda: not b.core.record.generation.follower)
    three.switch(b, a)
    three.rot(a)
    three.verify()
    three.start_follower()
    is_current = c.data.image[AT : AT + BLOCK_BYTES] == a.data.image[AT : AT + BLOCK_BYTES]
    expect(is_current, Rule.LEDGER, "the follower lacks a write")


@case
def a_lost_block_stays_listed_when_the_two_that_missed_it_meet(three: Damaged) -> None:
    a, b, c = three.nodes
    three.lose_follower()
    three.stop(b)
    three.write_cold()
    three.rot(a)
    b.start()
    three.await_pair(a, b)
    three.run(IDLE_S)
    three.stop(a)
    three.until(lambda: b.serving)
    c.start()
    three.await_pair(b, c)
    three.verify(on=b)
    is_lost = b.core.verification.status()["lost_bytes"]
    expect(is_lost, Rule.MISSED_DIFFERENCE, "the older content passes for the data")


@case
def a_target_is_not_accused_of_a_block_that_the_other_target_supplies(three: Damaged) -> None:
    three.rot(three.a)
    three.lose_follower()
    three.stop(three.b)
    three.until(lambda: three.a.core.record.alone)
    three.world.replace_disk(three.b, blank=True)
    three.b.start()
    three.start_follower()
    three.run(2.0)
    three.expect_flaws_on()
    accused = results_of(three.a).damage_of(three.b.node_id)
    expect(not accused.found_bytes, Rule.ACCUSED, f"the new disk has {accused}")


@case
def a_new_disk_of_the_follower_keeps_the_members_list(three: Damaged) -> None:
    three.rot(three.b, three.c)
    three.verify()
    three.lose_follower()
    three.world.replace_disk(three.c, blank=True)
    three.start_follower()
    three.run(2.0)
    for node in three.nodes:
        expect_listed(node, three.b)


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    with with_digests() as three:
        try:
            CASES[name](three)
        except Violation as error:
            error.add_note("\n".join(three.world.log[-60:]))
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
