"""A client overwrites listed damage, and the snapshots or the peer need the block's old content.

`python -m tests.sim.healing.overwrite_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

from repl.core.model.states import Phase
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.resync.source import Source
from repl.core.snapshots.exchange import Exchange
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.newcomer_cases import Copied
from tests.sim.healing.read_cases import expect, verify_alone
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

#: A block with data in another piece than `AT`.
OTHER = 2 * BLOCK_BYTES

CASES: dict[str, Callable[[Pair], None]] = {}


def case(play: Callable[[Pair], None]) -> Callable[[Pair], None]:
    CASES[play.__name__] = play
    return play


def take_snapshot(pair: Pair) -> None:
    verdicts = snapshots.take(pair.primary, "old")
    pair.until(lambda: verdicts)
    assert verdicts[0].ok


def overwrite(pair: Pair, offset: int = AT, length: int = BLOCK_BYTES, wait_s: float = 30.0) -> Op:
    (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, offset, length)], wait_s)
    return op


def expect_whole_snapshot(node: Node) -> None:
    # A resync's target also takes a snapshot of its own, which shares the damage.
    taken = node.core.snapshots.find("old")
    is_whole = taken.id not in node.core.snapshots.exchange.damaged
    expect(is_whole, Rule.SPREAD, f"the snapshot on {node.name} has lost a block")


def without_fetches():
    return mock.patch.object(Exchange, "_wanted", return_value=None)


@contextmanager
def copied(pair: Pair, *, is_replacement: bool = True) -> Iterator[Copied]:
    """Yield a move whose newcomer has every block, and no snapshot."""
    pair.write(OTHER)
    take_snapshot(pair)
    with ExitStack() as hold, without_fetches():
        yield Copied(pair, hold, is_replacement=is_replacement)


@case
def a_newcomer_supplies_the_block(pair: Pair) -> None:
    with copied(pair) as move:
        move.rot(move.staying)
        expect(overwrite(pair).acked, Rule.LIVENESS, "the write does not end")
        expect_whole_snapshot(move.staying)


@case
def a_newcomer_supplies_two_pieces_for_one_write(pair: Pair) -> None:
    with copied(pair) as move:
        pair.checker.plant(move.staying, OTHER, 1)
        move.rot(move.staying)
        overwrite(pair, OTHER, AT + BLOCK_BYTES - OTHER)
        expect_whole_snapshot(move.staying)


@case
def a_newcomer_stays_connected_for_the_next_block(pair: Pair) -> None:
    with copied(pair) as move:
        move.rot(move.staying)
        resync = move.staying.core.state.extra.source
        # A resync that is still in its first pass does not return to the block during the heal.
        with mock.patch.object(resync, "may_have_sent", return_value=True):
            overwrite(pair)
        is_same = move.staying.core.state.extra.source is resync
        expect(is_same, Rule.CONVERGENCE, "the heal has ended its connection")


@case
def a_newcomer_supplies_a_block_that_both_members_lack(pair: Pair) -> None:
    with copied(pair, is_replacement=False) as move:
        move.rot(move.staying, pair.secondary)
        overwrite(pair)
        expect_whole_snapshot(move.staying)


@case
def a_newcomer_joins_while_it_is_asked(pair: Pair) -> None:
    with copied(pair) as move:
        move.rot(move.staying)
        with mock.patch.object(move.staying.core.verification.rescue, "ask"):
            pair.world.clock.after(0.1, move.allow_swap)
            expect(overwrite(pair).acked, Rule.LIVENESS, "the write does not end")
        expect_whole_snapshot(move.staying)


@case
def a_hung_newcomer_holds_up_only_the_first_write(pair: Pair) -> None:
    with copied(pair) as move:
        pair.checker.plant(move.staying, OTHER, 1)
        move.rot(move.staying)
        move.newcomer.held.add("reads")
        first = overwrite(pair, wait_s=pair.world.timeouts.peer_timeout_s + 2.0)
        expect(first.acked, Rule.LIVENESS, "the write waits for the newcomer")
        second = overwrite(pair, OTHER, wait_s=1.0)
        expect(second.acked, Rule.LIVENESS, "each write waits for the newcomer")


def take_snapshot_alone(pair: Pair) -> None:
    pair.lose_secondary()
    take_snapshot(pair)
    pair.secondary.start()
    pair.until(pair.world.established)


@case
def a_peer_without_the_snapshot_supplies_the_block(pair: Pair) -> None:
    with without_fetches():
        take_snapshot_alone(pair)
        pair.checker.plant(pair.primary, AT, 1)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        overwrite(pair)
        expect_whole_snapshot(pair.primary)


@case
def a_primary_without_the_snapshot_supplies_the_block(pair: Pair) -> None:
    holder = pair.primary
    with without_fetches():
        take_snapshot_alone(pair)
        holder.demote(lambda _verdict: None)
        pair.until(lambda: pair.world.primary() is None)
        pair.scenario.run(1.0)
        pair.world.promote(pair.secondary)
        pair.until(lambda: pair.secondary.serving)
        pair.checker.plant(holder, AT, 1)
        run_order(pair.scenario, [pair.secondary], VerifyOrder())
        overwrite(pair)
        expect_whole_snapshot(holder)


@case
def one_write_replaces_damage_of_both_replicas(pair: Pair) -> None:
    pair.write(OTHER)
    take_snapshot(pair)
    pair.checker.plant(pair.primary, OTHER, 1)
    pair.checker.plant(pair.secondary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    overwrite(pair, OTHER, AT + BLOCK_BYTES - OTHER)
    expect_whole_snapshot(pair.primary)
    expect_whole_snapshot(pair.secondary)


@case
def no_disk_has_room_for_the_heals(pair: Pair) -> None:
    pair.write(AT + BLOCK_BYTES)
    take_snapshot(pair)
    pair.checker.plant(pair.primary, AT + BLOCK_BYTES, 1)
    pair.checker.plant(pair.secondary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    for node in (pair.primary, pair.secondary):
        work_of(node).refuses_repairs = True
    overwrite(pair, AT, 2 * BLOCK_BYTES)
    expect_whole_snapshot(pair.primary)
    expect_whole_snapshot(pair.secondary)


def list_damage_of_a_full_secondary(pair: Pair) -> None:
    pair.write(OTHER)
    take_snapshot(pair)
    for offset in (OTHER, AT):
        pair.checker.plant(pair.secondary, offset, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    work_of(pair.secondary).refuses_repairs = True


@case
def a_full_secondary_leaves_before_the_second_overwrite(pair: Pair) -> None:
    list_damage_of_a_full_secondary(pair)
    secondary = pair.secondary
    overwrite(pair)
    pair.lose_secondary()
    overwrite(pair, OTHER)
    with without_fetches():
        secondary.start()
        pair.until(pair.world.established)
        expect_whole_snapshot(secondary)


@case
def a_trim_waits_only_for_its_own_blocks(pair: Pair) -> None:
    list_damage_of_a_full_secondary(pair)
    gate = type(pair.secondary.core.state.gate)
    with mock.patch.object(gate, "supply") as supply:
        seeds.ask(pair.scenario, [(OpKind.TRIM, AT, BLOCK_BYTES)], 30.0)
    expect(supply.call_count == 1, Rule.LIVENESS, "each trim waits for all damaged blocks")


@case
def a_resync_target_supplies_two_heals_without_room(pair: Pair) -> None:
    primary = pair.primary
    pair.write(OTHER)
    pair.lose_secondary()
    take_snapshot(pair)
    overwrite(pair, 0)
    for offset in (OTHER, AT):
        pair.checker.plant(primary, offset, 1)
    verify_alone(pair)
    work_of(primary).refuses_repairs = True
    with mock.patch.object(Source, "advance"):
        pair.secondary.start()
        pair.until(lambda: primary.core.state.peers[pair.secondary.name].phase is Phase.SOURCE)
        overwrite(pair, OTHER, AT + BLOCK_BYTES - OTHER)
    expect_whole_snapshot(primary)


@case
def a_write_is_abandoned_on_a_full_disk(pair: Pair) -> None:
    primary = pair.primary
    pair.lose_secondary()
    pair.checker.plant(primary, AT, 1)
    verify_alone(pair)
    primary.full = True
    with mock.patch.object(disk_of(primary), "is_allocated", return_value=False):
        overwrite(pair, wait_s=1.0)
        assert primary.core.state.full
        primary.demote(lambda _verdict: None)
        pair.until(lambda: not primary.core.state.full)
    primary.full = False
    pair.secondary.start()
    pair.until(pair.world.established)
    expect(not pair.secondary.core.damaged, Rule.ACCUSED, "the peer's good block counts as lost")


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    with paired(8 << 20, features=("moves",)) as pair:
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
