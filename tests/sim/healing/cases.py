"""A quiet pair with digests, and situations on it that the checkers alone judge.

`python -m tests.sim.healing.cases NAME` plays one for the hunt of a mutant.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from unittest import mock

from repl.core.model.pins import Trust
from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from repl.core.model.verify_jobs import Fetched, VerifyOrder
from repl.core.verify import background
from tests.sim import node as nodes
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.features import plan_of
from tests.sim.geometry import MIB, Geometry, applied
from tests.sim.healing import seeds
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.disk import Flaw
from tests.sim.healing.work import FILE_NAME, KEEPS
from tests.sim.ledger import Op, OpKind
from tests.sim.network import Link
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds as snapshots
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

AT = 40 * BLOCK_BYTES


class Pair:
    """Two nodes in sync without load. The block at `AT` has data, and a digest on both."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario, self.world, self.checker = scenario, scenario.world, scenario.digests
        scenario._begin()
        self.primary = self.world.primary()
        self.secondary = self.world.other(self.primary)
        self.write(AT)

    def write(self, offset: int) -> None:
        """Write a block, and wait for its digest on each node that runs."""
        (op,) = seeds.ask(self.scenario, [(OpKind.WRITE, offset, BLOCK_BYTES)], 30.0)
        running = [node for node in self.world.nodes.values() if node.running]
        self.until(lambda: op.acked)
        self.until(lambda: all(self.checker.stored(node, offset) for node in running))
        self.scenario.run(10.0)  # the intents are cleared

    def until(self, condition, seconds: float = 30.0) -> None:
        if not self.world.clock.run_until(self.world.clock.now_s + seconds, condition):
            raise Violation(Rule.CONVERGENCE, f"waited {seconds:g} s in vain")

    def fetch(self) -> Fetched:
        found: list[Fetched] = []
        core = self.primary.core
        self.primary.turn(
            lambda: (
                core.verification.fetch_damaged(AT, BLOCK_BYTES, found.append)
                or found.append(Fetched())
            )
        )
        self.until(lambda: found)
        return found[0]

    def lose_secondary(self) -> None:
        self.secondary.stop()
        self.until(lambda: not self.secondary.running and self.primary.core.record.alone)


@contextlib.contextmanager
def paired(
    snapshot_bytes: int = 0, features: tuple[str, ...] = (), block_shift: int = 12
) -> Iterator[Pair]:
    geometry = Geometry(size_bytes=2 * MIB, first_bytes=MIB // 2, block_shift=block_shift)
    plan = replace(
        plan_of(2, features),
        geometry=geometry,
        link=Link(),
        timeouts=Timeouts(),
        clients=0,
        slow=(1.0, 1.0),
        image_on=(),
        alone_asks=False,
        digests=(KEEPS, KEEPS),
        snapshot_bytes=snapshot_bytes,
    )
    with applied(geometry), seeds.small_pauses(plan):
        yield Pair(Scenario(plan))


def write_without_secondary(pair: Pair, spans: list[tuple[int, int]]) -> list[Op]:
    """Crash the secondary, and submit writes that then wait for it."""
    world = pair.world
    client = Client(world, pair.scenario.plan.load)
    client.attach_to(pair.primary)
    pair.secondary.crash()
    pair.until(lambda: pair.primary.core.state.peers[pair.secondary.name].phase is Phase.DOWN)
    writes = [Op(world.next_version(), OpKind.WRITE, *span, False) for span in spans]
    for write in writes:
        client.submit(write)
    pair.scenario.run(0.1)
    return writes


def recover_with_bad_sector(pair: Pair) -> None:
    """Make the primary's sector at `AT` unreadable, and begin a resync that compares it."""
    pair.checker.spoil(pair.primary, AT)
    with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
        pair.secondary.start()


def leave_out_a_block(pair: Pair) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    pair.secondary.start()
    pair.until(pair.world.established)


def leave_out_a_block_that_cannot_be_recorded(pair: Pair) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    work_of(pair.secondary).place.failing.add("write")
    pair.secondary.start()
    pair.scenario.run(30.0)
    if not pair.secondary.core.record.inconsistent:
        raise Violation(Rule.READ_DAMAGE, f"the target has joined, and could serve its byte {AT}")


def leave_out_a_block_that_cannot_be_listed(pair: Pair) -> None:
    work_of(pair.secondary).stores_results = False
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    pair.secondary.start()
    pair.scenario.run(30.0)
    if not pair.secondary.core.record.inconsistent:
        raise Violation(Rule.READ_DAMAGE, f"after a restart, the target could serve its byte {AT}")


def leave_out_a_block_that_shares_its_bit(pair: Pair) -> None:
    leave_out_a_block(pair)
    if pair.checker.stored(pair.secondary, AT) != pair.checker.stored(pair.primary, AT):
        raise Violation(Rule.READ_DAMAGE, f"the target has joined without a digest of byte {AT}")


def read_a_lost_block_that_is_zeroes_on_both(pair: Pair) -> None:
    for node in (pair.primary, pair.secondary):
        for place in range(AT, AT + BLOCK_BYTES, SECTOR_BYTES):
            zeroes = Flaw(bytes(SECTOR_BYTES), pair.world.clock.wall_clock_s, False)
            disk_of(node).plant(place, zeroes)
        pair.checker.spoiled_on(node).add(AT)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    if not pair.fetch().lost:
        raise Violation(Rule.READ_DAMAGE, f"the lost byte {AT} reads as zeroes")


def overwrite_a_block_that_was_left_out(pair: Pair) -> None:
    leave_out_a_block(pair)
    (write,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
    nodes = (pair.primary, pair.secondary)
    if write.acked and any(node.core.state.commits.stored.condemned for node in nodes):
        raise Violation(Rule.ACCUSED, f"a crash would leave the overwritten byte {AT} unreadable")


def lose_the_digests_of_a_block_that_was_left_out(pair: Pair) -> None:
    leave_out_a_block(pair)
    for node in (pair.primary, pair.secondary):
        pair.checker.on_file_fault(node)
        node.turn(node.core.verification.on_digest_file_lost)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    if not pair.fetch().lost:
        raise Violation(Rule.READ_DAMAGE, f"the lost byte {AT} is served without its digest")


def leave_out_a_block_of_a_snapshot(pair: Pair) -> None:
    verdicts = snapshots.take(pair.primary, "before")
    pair.until(lambda: verdicts)
    leave_out_a_block(pair)
    pair.world.snapshots.check()


def crash_before_an_overwritten_block_is_saved(pair: Pair) -> None:
    verdicts = snapshots.take(pair.primary, "before")
    pair.until(lambda: verdicts)
    pair.primary.snapshots.hangs_until_s = pair.world.clock.now_s + 1.0
    seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 0.5)
    pair.primary.crash()
    pair.primary.start()
    pair.until(pair.world.established)
    pair.world.snapshots.check()


def write_between_the_reads_of_a_verify(pair: Pair) -> None:
    write = partial(seeds.ask, pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 0.0)
    for number in range(30):
        pair.world.clock.after(0.1 * number, write)
    with mock.patch.object(work_of(pair.secondary), "_delay_s", return_value=0.2):
        results = run_order(pair.scenario, [pair.primary], VerifyOrder())
    if results.differences:
        raise Violation(Rule.FALSE_DIFFERENCE, "a verify lists a block of equal replicas")


def lose_a_sector_of_the_only_replica(pair: Pair) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.spoil(pair.primary, AT)
    seeds.ask(pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 30.0)
    pair.secondary.start()
    pair.until(pair.world.established)


def lose_a_sector_that_the_secondary_has_as_zeroes(pair: Pair) -> None:
    blank = AT + BLOCK_BYTES
    pair.lose_secondary()
    with seeds.without_background_passes():
        pair.scenario.run(1.0)
        seeds.ask(pair.scenario, [(OpKind.WRITE, blank, BLOCK_BYTES)], 30.0)
        pair.checker.spoil(pair.primary, blank)
        pair.secondary.start()
        pair.until(pair.world.established)
        pair.scenario.run(10.0)


def put_the_file_back(pair: Pair) -> None:
    file = work_of(pair.secondary).folder.files[FILE_NAME]
    older = bytes(file.data)
    pair.write(AT)
    pair.secondary.crash()
    pair.checker.on_file_fault(pair.secondary)
    file.data[:] = older
    pair.secondary.start()


def crash_after_the_intent_is_cleared(pair: Pair) -> None:
    with mock.patch.object(background, "PAUSE_S", float("inf")):
        pair.scenario.run(1.0)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        pair.until(lambda: not pair.secondary.stored().maps.intents.count)
        pair.secondary.crash()
        pair.secondary.start()


def crash_after_a_write_to_listed_damage(pair: Pair) -> None:
    pair.checker.plant(pair.secondary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    seeds.ask(pair.scenario, [(OpKind.WRITE, AT + BLOCK_BYTES, BLOCK_BYTES)], 30.0)  # the intent
    pair.primary.held.add("commits")
    seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 0.5)
    for node in (pair.primary, pair.secondary):
        node.crash()
        node.start()


def scan_under_a_waiting_write(pair: Pair) -> None:
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.primary.held.add("commits")
    seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 0.1)
    seeds.check(pair.scenario, pair.primary, (0,))
    pair.scenario.run(1.0)
    pair.primary.release()
    pair.scenario.run(3.0)


def repair_a_sector_under_a_waiting_write(pair: Pair) -> None:
    (write,) = write_without_secondary(pair, [(AT + SECTOR_BYTES, SECTOR_BYTES)])
    recover_with_bad_sector(pair)
    pair.until(lambda: write.acked and pair.world.established())


CASES = {
    case.__name__: case
    for case in (
        leave_out_a_block,
        leave_out_a_block_that_cannot_be_recorded,
        leave_out_a_block_that_cannot_be_listed,
        leave_out_a_block_that_shares_its_bit,
        read_a_lost_block_that_is_zeroes_on_both,
        overwrite_a_block_that_was_left_out,
        lose_the_digests_of_a_block_that_was_left_out,
        leave_out_a_block_of_a_snapshot,
        crash_before_an_overwritten_block_is_saved,
        write_between_the_reads_of_a_verify,
        lose_a_sector_of_the_only_replica,
        lose_a_sector_that_the_secondary_has_as_zeroes,
        put_the_file_back,
        crash_after_the_intent_is_cleared,
        crash_after_a_write_to_listed_damage,
        scan_under_a_waiting_write,
        repair_a_sector_under_a_waiting_write,
    )
}
_WITH_SNAPSHOTS = (leave_out_a_block_of_a_snapshot, crash_before_an_overwritten_block_is_saved)


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    needs_snapshots = CASES[name] in _WITH_SNAPSHOTS
    block_shift = 14 if CASES[name] is leave_out_a_block_that_shares_its_bit else 12
    with paired(8 * MIB if needs_snapshots else 0, block_shift=block_shift) as pair:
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
