"""A move's newcomer has zeroes for a lost block, which then leaves the list or loses its digest.

`python -m tests.sim.healing.newcomer_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Callable
from contextlib import ExitStack
from unittest import mock

from repl.core import actions as commands
from repl.core import queries
from repl.core.handshake import hello
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.moves.moves import Moves
from repl.core.resync.source import Source
from repl.core.verify.digests import Digests
from repl.core.verify.pieces import Check
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, Loss
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.work import OFF
from tests.sim.ledger import OpKind
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

#: A block with data that the move copies before it reaches the damage.
COPIED = 0


class Moving:
    """The nodes of a move."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.staying = pair.primary
        self.newcomer = pair.world.mover.spare

    def finish(self) -> None:
        self.pair.until(lambda: self.staying.core.query(queries.move, "")["state"] == "done", 60.0)

    def expect_equal_copy(self, offset: int = AT) -> None:
        """The move ends, and the newcomer has the block as the staying node does."""
        self.finish()
        self.expect_equal_block(offset)

    def expect_equal_block(self, offset: int) -> None:
        copy = disk_of(self.newcomer).shown(offset, BLOCK_BYTES)
        if copy != disk_of(self.staying).shown(offset, BLOCK_BYTES):
            raise Violation(Rule.SPREAD, f"{self.newcomer.name} has another block at {offset}")


class Zeroed(Moving):
    """A move that waits, because both replicas have the same damage in the block at `AT`."""

    def __init__(self, pair: Pair) -> None:
        super().__init__(pair)
        pair.write(COPIED)
        for node in (pair.primary, pair.secondary):
            pair.checker.plant(node, AT, 1)
        pair.world.mover.is_reconciling = False
        pair.world.mover.begin(self.staying, is_replacement=False, is_zeroes=True)
        pair.until(lambda: disk_of(self.newcomer).in_range(AT, BLOCK_BYTES))
        pair.scenario.run(2.0)

    def change(self, kind: OpKind, length: int) -> None:
        """Change the start of the block, and wait for the reply."""
        (op,) = seeds.ask(self.pair.scenario, [(kind, AT, length)], 30.0)
        self.pair.until(lambda: op.acked)

    def repair_from(self, source: Node) -> None:
        seeds.keep_replica(self.pair.scenario, self.staying, (source.name,))


CASES: dict[str, Callable[[Zeroed], None]] = {}


def case(play: Callable[[Zeroed], None]) -> Callable[[Zeroed], None]:
    CASES[play.__name__] = play
    return play


@case
def a_client_writes_a_part_of_the_block(move: Zeroed) -> None:
    move.change(OpKind.WRITE, SECTOR_BYTES)
    move.expect_equal_copy()


@case
def a_client_trims_a_part_of_the_block(move: Zeroed) -> None:
    move.change(OpKind.TRIM, SECTOR_BYTES)
    move.expect_equal_copy()


@case
def a_client_writes_the_whole_block(move: Zeroed) -> None:
    move.change(OpKind.WRITE, BLOCK_BYTES)
    move.expect_equal_copy()


@case
def a_client_trims_a_copied_block_while_the_newcomer_lags(move: Zeroed) -> None:
    with mock.patch.object(Source, "is_keeping_up", False):
        (op,) = seeds.ask(move.pair.scenario, [(OpKind.TRIM, COPIED, AT)], 30.0)
        move.pair.until(lambda: op.acked)
    move.pair.scenario.run(5.0)
    move.expect_equal_block(COPIED)


@case
def a_snapshot_is_taken(move: Zeroed) -> None:
    verdicts = snapshots.take(move.staying, "during")
    move.pair.until(lambda: verdicts)
    move.pair.scenario.run(5.0)
    if move.newcomer.core.snapshots.index.snapshots:
        raise Violation(Rule.SPREAD, f"a snapshot on {move.newcomer.name} shares its zeroes")
    move.repair_from(move.staying)
    move.expect_equal_copy()


@case
def a_repair_accepts_the_damage_long_before_its_digest_is_stored(move: Zeroed) -> None:
    # The reservation would hold the resync back, but it ends with its term.
    without_reservation = mock.patch.object(Check, "_once_accepted", lambda _self, then: then())
    with mock.patch.object(Digests, "_start_batch"), without_reservation:
        move.repair_from(move.staying)
        move.pair.scenario.run(3.0)
    move.pair.scenario.run(5.0)
    move.expect_equal_block(AT)


@case
def a_repair_overwrites_a_block_that_the_newcomer_has(move: Zeroed) -> None:
    pair = move.pair
    pair.checker.plant(pair.secondary, COPIED, 1)
    run_order(pair.scenario, [move.staying], VerifyOrder())
    move.repair_from(pair.secondary)
    move.expect_equal_copy(COPIED)


@case
def the_digests_are_lost(move: Zeroed) -> None:
    for node in (move.staying, move.pair.secondary):
        move.pair.checker.on_file_fault(node)
        node.turn(node.core.verification.on_digest_file_lost)
    move.expect_equal_copy()


@case
def the_digests_are_lost_in_a_crash(move: Zeroed) -> None:
    pair = move.pair
    move.staying.turn(lambda: move.staying.core.state.commits.request(with_maps=True))
    pair.scenario.run(1.0)
    for node in (move.staying, pair.secondary, move.newcomer):
        node.crash()
    for node in (move.staying, pair.secondary):
        pair.checker.on_file_fault(node)
        work_of(node).remove_file()
        node.start()
    pair.until(pair.world.established)
    pair.world.promote(move.staying)
    pair.until(lambda: move.staying.serving and not move.staying.core.state.listed)
    move.newcomer.start()
    move.expect_equal_copy()


class Rebuild(Moving):
    """A replacement of the secondary, which does not wait for the primary's damage."""

    def __init__(self, pair: Pair) -> None:
        super().__init__(pair)
        pair.lose_secondary()

    def send_zeroes(self) -> None:
        """Begin, and wait until the newcomer has zeroes for the block at `AT`."""
        mover = self.pair.world.mover
        mover.is_reconciling = False
        mover.begin(self.staying, is_replacement=True, is_zeroes=True)
        self.pair.until(lambda: disk_of(self.newcomer).in_range(AT, BLOCK_BYTES))

    def lose_digests(self) -> None:
        assert not self.staying.core.record.moved_to, "the swap has come first"
        self.pair.checker.on_file_fault(self.staying)
        self.staying.turn(self.staying.core.verification.on_digest_file_lost)

    def switch(self) -> None:
        self.staying.demote(lambda _verdict: None)
        self.pair.until(lambda: not self.staying.core.is_primary)
        self.pair.scenario.run(1.0)
        self.pair.world.promote(self.newcomer)
        self.pair.until(lambda: self.newcomer.serving)
        self.pair.primary = self.newcomer

    def kill_at_the_swap(self, *nodes: Node) -> None:
        """Cut the power of these nodes as soon as the newcomer has stored its join."""
        self.pair.until(lambda: self.newcomer.core.state.commits.stored.lineage)
        for node in nodes:
            node.lose_power(Loss.ALL, random.Random(0))

    def force_newcomer(self) -> None:
        self.pair.scenario.run(10.0)
        self.pair.world.promote(self.newcomer, PromoteRequest(self.staying.name, lose_data=True))
        self.pair.until(lambda: self.newcomer.serving)
        self.pair.primary = self.newcomer

    def expect_failed_read(self) -> None:
        if self.pair.fetch().lost != [(AT, BLOCK_BYTES)]:
            raise Violation(Rule.READ_DAMAGE, f"a read of the lost byte {AT} does not fail")


REBUILDS: dict[str, Callable[[Rebuild], None]] = {}


def rebuild_case(play: Callable[[Rebuild], None]) -> Callable[[Rebuild], None]:
    REBUILDS[play.__name__] = play
    return play


@rebuild_case
def a_listed_block_loses_its_digest(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    rebuild.lose_digests()
    rebuild.finish()
    rebuild.expect_failed_read()


@rebuild_case
def a_listed_block_loses_its_digest_while_clients_are_held(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    rebuild.pair.until(lambda: rebuild.staying.core.state.is_changing_generation)
    rebuild.lose_digests()
    rebuild.finish()
    rebuild.expect_failed_read()


@rebuild_case
def an_unreadable_block_loses_its_digest(rebuild: Rebuild) -> None:
    rebuild.pair.checker.spoil(rebuild.staying, AT)
    rebuild.send_zeroes()
    rebuild.lose_digests()
    rebuild.finish()
    rebuild.expect_failed_read()


@rebuild_case
def the_staying_node_dies_at_the_swap(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def both_nodes_lose_power_at_the_swap(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying, rebuild.newcomer)
    rebuild.newcomer.start()
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_staying_node_of_an_unreadable_block_dies_at_the_swap(rebuild: Rebuild) -> None:
    rebuild.pair.checker.spoil(rebuild.staying, AT)
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_state_dir_of_the_newcomer_is_nearly_full(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    work_of(rebuild.newcomer).has_room = False
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_newcomer_keeps_no_digests(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    work_of(rebuild.newcomer).mode = OFF
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_newcomer_restarts_without_digests(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    rebuild.kill_at_the_swap(rebuild.staying, rebuild.newcomer)
    work_of(rebuild.newcomer).mode = OFF
    rebuild.newcomer.start()
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_newcomer_cannot_write_its_digests_for_a_while(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    work_of(rebuild.newcomer).place.failing.add("write")
    rebuild.send_zeroes()
    rebuild.pair.scenario.run(10.0)
    work_of(rebuild.newcomer).place.failing.clear()
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def the_replaced_node_returns_and_cannot_write_its_digests(rebuild: Rebuild) -> None:
    pair = rebuild.pair
    pair.write(AT)
    pair.checker.plant(rebuild.staying, AT, 1)
    work_of(pair.secondary).place.failing.add("write")
    pair.secondary.start()
    pair.scenario.run(5.0)
    rebuild.send_zeroes()
    rebuild.finish()


@rebuild_case
def the_status_says_that_the_newcomer_cannot_write_its_digests(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    work_of(rebuild.newcomer).place.failing.add("write")
    rebuild.send_zeroes()
    rebuild.pair.scenario.run(10.0)
    status = rebuild.staying.core.query(queries.move, "")
    if status["state"] != "waiting" or "state_dir" not in status["why"]:
        raise Violation(Rule.MOVE, f"the status does not say why the move waits: {status}")


@rebuild_case
def the_lost_blocks_are_not_searched_in_each_turn_of_the_telling(rebuild: Rebuild) -> None:
    places = range(AT, AT + 40 * BLOCK_BYTES, 2 * BLOCK_BYTES)
    # A blank newcomer would have a good copy of a block of zeroes.
    seeds.ask(rebuild.pair.scenario, [(OpKind.WRITE, at, BLOCK_BYTES) for at in places], 30.0)
    rebuild.pair.write(AT)
    for place in places:
        rebuild.pair.checker.plant(rebuild.staying, place, 1)
    rebuild.send_zeroes()
    rebuild.pair.until(lambda: rebuild.newcomer.core.damaged)
    with mock.patch.object(Source, "has_lost_without_digest", return_value=False) as search:
        rebuild.pair.until(lambda: len(rebuild.newcomer.core.damaged) == len(places))
    if search.called:
        raise Violation(Rule.CONVERGENCE, f"clients wait for {search.call_count} searches")
    rebuild.finish()


@rebuild_case
def the_zeroes_are_sent_again_after_the_newcomer_was_told(rebuild: Rebuild) -> None:
    pair = rebuild.pair
    pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    pair.until(lambda: pair.checker.stored(rebuild.newcomer, AT))
    source = rebuild.staying.core.state.extra.source
    rebuild.staying.turn(lambda: source.skip(AT, BLOCK_BYTES))
    rebuild.kill_at_the_swap(rebuild.staying)
    rebuild.force_newcomer()
    rebuild.expect_failed_read()


@rebuild_case
def a_client_writes_the_block_while_the_newcomer_is_told(rebuild: Rebuild) -> None:
    pair = rebuild.pair
    pair.checker.plant(rebuild.staying, AT, 1)
    rebuild.send_zeroes()
    pair.until(lambda: rebuild.newcomer.core.damaged)
    rebuild.newcomer.held.add("reads")
    (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 1.0)
    if not op.acked:
        raise Violation(Rule.CONVERGENCE, "the write waits for the newcomer")
    rebuild.newcomer.release()
    rebuild.expect_equal_copy()


@rebuild_case
def an_older_newcomer_becomes_primary_before_a_background_pass(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    with seeds.without_background_passes(), mock.patch.object(hello, "DIGESTS_LEVEL", 0):
        rebuild.send_zeroes()
        rebuild.finish()
        rebuild.pair.scenario.run(1.0)
        rebuild.switch()
        rebuild.expect_failed_read()


@rebuild_case
def an_older_newcomer_follows_one_for_which_a_sector_was_condemned(rebuild: Rebuild) -> None:
    _rebuild_on_older_newcomer(rebuild, lambda: None)


@rebuild_case
def an_older_newcomer_gets_zeroes_for_a_readable_block_without_a_digest(rebuild: Rebuild) -> None:
    _rebuild_on_older_newcomer(rebuild, lambda: disk_of(rebuild.staying).bad.discard(AT))


@rebuild_case
def the_mark_of_a_loss_vanishes_as_an_older_newcomer_joins(rebuild: Rebuild) -> None:
    def lose_digests() -> None:
        staying = rebuild.staying
        rebuild.pair.until(lambda: rebuild.newcomer.core.state.commits.stored.lineage)
        rebuild.pair.checker.on_file_fault(staying)
        staying.turn(staying.core.verification.on_digest_file_lost)

    _rebuild_on_older_newcomer(rebuild, lose_digests)


def _rebuild_on_older_newcomer(rebuild: Rebuild, on_started: Callable[[], None]) -> None:
    """Have a bad sector without a digest condemned, and then go on with release 0.5."""
    pair, core = rebuild.pair, rebuild.staying.core
    with seeds.without_background_passes():
        pair.scenario.run(1.0)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        pair.scenario.run(10.0)
        pair.checker.spoil(rebuild.staying, AT)
        with mock.patch.object(Moves, "_swap", return_value=iter(())):
            pair.world.mover.is_reconciling = False
            pair.world.mover.begin(rebuild.staying, is_replacement=True, is_zeroes=True)
            pair.until(lambda: core.record.condemned)
            rebuild.newcomer.crash()
        with mock.patch.object(hello, "DIGESTS_LEVEL", 0):
            rebuild.newcomer.start()
            on_started()
            rebuild.finish()
            pair.scenario.run(2.0)
            rebuild.expect_failed_read()
            rebuild.switch()
            rebuild.expect_failed_read()


@rebuild_case
def an_older_newcomer_keeps_the_former_content_of_a_bad_sector(rebuild: Rebuild) -> None:
    pair = rebuild.pair
    with (
        seeds.without_background_passes(),
        mock.patch.object(hello, "DIGESTS_LEVEL", 0),
        ExitStack() as hold,
    ):
        move = Copied(pair, hold, is_replacement=True)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        move.newcomer.crash()
        pair.until(lambda: not move.staying.core.state.extra.connected)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        pair.scenario.run(10.0)
        pair.checker.spoil(move.staying, AT)
        move.newcomer.start()
        move.await_copy()
        rebuild.lose_digests()
        move.allow_swap()
        rebuild.finish()
        pair.scenario.run(2.0)
        rebuild.expect_failed_read()
        rebuild.switch()
        rebuild.expect_failed_read()


@rebuild_case
def the_newcomer_is_left_alone_before_a_background_pass(rebuild: Rebuild) -> None:
    rebuild.pair.checker.plant(rebuild.staying, AT, 1)
    with seeds.without_background_passes():
        rebuild.send_zeroes()
        rebuild.finish()
        rebuild.pair.scenario.run(4.0)
        rebuild.switch()
        rebuild.staying.stop()
        rebuild.pair.until(lambda: rebuild.newcomer.core.record.alone)
        rebuild.expect_failed_read()


class Copied(Moving):
    """A move whose newcomer has a good copy of the block at `AT`. `hold` keeps its swap back."""

    def __init__(self, pair: Pair, hold: ExitStack, *, is_replacement: bool) -> None:
        super().__init__(pair)
        if is_replacement and pair.secondary.running:
            pair.lose_secondary()
        hold.enter_context(mock.patch.object(Moves, "_swap", return_value=iter(())))
        self.allow_swap = hold.close
        pair.world.mover.is_reconciling = False
        pair.world.mover.begin(self.staying, is_replacement=is_replacement, is_zeroes=True)
        self.await_copy()

    def await_copy(self) -> None:
        state = self.staying.core.state
        self.pair.until(
            lambda: state.extra and state.extra.source and state.extra.source.is_complete
        )

    def rot(self, *nodes: Node) -> None:
        """Damage the block on these nodes, and have the staying node list it."""
        for pattern, node in enumerate(nodes, 1):
            self.pair.checker.plant(node, AT, pattern)
        if self.pair.secondary.running:
            run_order(self.pair.scenario, [self.staying], VerifyOrder())
            return
        self.staying.command(commands.StartVerify(VerifyOrder(is_alone=True)), lambda _: None)
        self.pair.until(lambda: self.staying.core.damaged)
        self.pair.scenario.run(2.0)

    def restart(self) -> None:
        """Restart the staying node, which then reads its listed blocks again."""
        self.staying.stop()
        self.pair.until(lambda: not self.staying.running)
        self.staying.start()
        self.pair.scenario.run(10.0)
        if not self.staying.core.is_primary:
            self.pair.world.promote(self.staying)
        self.await_copy()

    def reconnect(self) -> None:
        core = self.staying.core
        self.staying.turn(lambda: core.drop_peer(self.newcomer.name, "the link has failed"))
        self.await_copy()

    def expect_good_block(self, *nodes: Node) -> None:
        for node in nodes:
            disk = disk_of(node)
            if disk.in_range(AT, BLOCK_BYTES) or disk.bad_in(AT, BLOCK_BYTES):
                raise Violation(Rule.SPREAD, f"{node.name} has no good copy of byte {AT}")


#: Each case, and whether its move is a replacement.
COPIES: dict[str, tuple[Callable[[Copied], None], bool]] = {}


def copied_case(*, is_replacement: bool = True) -> Callable[[Callable[[Copied], None]], None]:
    def register(play: Callable[[Copied], None]) -> None:
        COPIES[play.__name__] = play, is_replacement

    return register


@copied_case()
def the_source_rots_before_a_new_connection(move: Copied) -> None:
    move.rot(move.staying)
    move.reconnect()
    move.allow_swap()
    move.finish()
    move.pair.scenario.run(2.0)
    move.expect_good_block(move.newcomer, move.staying)


@copied_case()
def the_source_rots_before_its_restart(move: Copied) -> None:
    move.rot(move.staying)
    move.restart()
    move.expect_good_block(move.newcomer, move.staying)


@copied_case()
def no_write_waits_for_the_question_to_the_newcomer(move: Copied) -> None:
    pair, core = move.pair, move.staying.core
    move.rot(move.staying)
    move.newcomer.held.add("reads")
    move.staying.turn(lambda: core.state.extra.source.skip(AT, BLOCK_BYTES))
    pair.until(lambda: core.verification.rescue.is_running)
    pair.scenario.run(0.5)
    (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 1.0)
    if not op.acked:
        raise Violation(Rule.CONVERGENCE, "the write waits for the newcomer")
    move.newcomer.release()
    move.allow_swap()
    move.expect_equal_copy()


@copied_case(is_replacement=False)
def both_members_rot_in_a_planned_move(move: Copied) -> None:
    move.rot(move.staying, move.pair.secondary)
    move.reconnect()
    move.expect_good_block(move.newcomer, move.staying)


@copied_case(is_replacement=False)
def both_members_rot_while_the_newcomer_stays_connected(move: Copied) -> None:
    move.rot(move.staying, move.pair.secondary)
    move.pair.scenario.run(10.0)
    move.expect_good_block(move.newcomer, move.staying)


@copied_case()
def the_source_rots_and_cannot_be_healed(move: Copied) -> None:
    move.rot(move.staying)
    work_of(move.staying).refuses_repairs = True
    move.restart()
    move.allow_swap()
    move.finish()
    move.expect_good_block(move.newcomer)


@copied_case()
def a_sector_of_the_source_becomes_unreadable(move: Copied) -> None:
    move.pair.checker.spoil(move.staying, AT)
    seeds.ask(move.pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 30.0)
    move.restart()
    move.expect_good_block(move.newcomer, move.staying)


@copied_case()
def a_sector_without_a_digest_becomes_unreadable(move: Copied) -> None:
    with seeds.without_background_passes():
        move.pair.scenario.run(1.0)
        seeds.ask(move.pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        move.pair.scenario.run(10.0)
        move.pair.checker.spoil(move.staying, AT)
        seeds.ask(move.pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 30.0)
        move.reconnect()
        move.expect_good_block(move.newcomer)
        move.restart()
        move.expect_good_block(move.newcomer)


@copied_case()
def a_repair_takes_the_kept_copy_from_the_newcomer(move: Copied) -> None:
    with seeds.without_background_passes():
        move.pair.scenario.run(1.0)
        seeds.ask(move.pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        move.pair.scenario.run(10.0)
        move.pair.checker.spoil(move.staying, AT)
        seeds.ask(move.pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 30.0)
        move.reconnect()
        move.allow_swap()
        move.finish()
        move.pair.scenario.run(5.0)
    move.pair.checker.on_choice()
    run_order(move.pair.scenario, [move.staying], VerifyOrder(source=move.newcomer.name))
    move.expect_good_block(move.newcomer, move.staying)


@copied_case()
def the_replaced_node_returns_with_the_copy_of_an_unreadable_sector(move: Copied) -> None:
    _return_with_unreadable_sector(move, move.reconnect)


@copied_case()
def the_replaced_node_returns_after_a_heal_without_the_newcomer(move: Copied) -> None:
    def heal_alone() -> None:
        core = move.staying.core
        move.newcomer.crash()
        move.pair.until(lambda: not core.state.extra.connected)
        seeds.ask(move.pair.scenario, [(OpKind.WRITE, AT, SECTOR_BYTES)], 30.0)

    _return_with_unreadable_sector(move, heal_alone)


def _return_with_unreadable_sector(move: Copied, try_heal: Callable[[], None]) -> None:
    pair = move.pair
    pair.secondary.start()
    pair.until(lambda: move.staying.core.state.peers[pair.secondary.name].is_established)
    with seeds.without_background_passes():
        pair.scenario.run(1.0)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        pair.scenario.run(10.0)
        pair.lose_secondary()
        pair.checker.spoil(move.staying, AT)
        seeds.ask(pair.scenario, [(OpKind.READ, AT, BLOCK_BYTES)], 30.0)
        try_heal()
        pair.secondary.start()
        pair.until(lambda: move.staying.core.state.peers[pair.secondary.name].is_established)
        run_order(pair.scenario, [move.staying], VerifyOrder(heals=True))
    move.expect_good_block(move.staying, pair.secondary)
    if move.staying.core.damaged:
        raise Violation(Rule.CONVERGENCE, "the block stays listed")


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    snapshot_bytes = 8 << 20 if CASES.get(name) is a_snapshot_is_taken else 0
    with paired(snapshot_bytes, features=("moves",)) as pair:
        if name in REBUILDS:
            REBUILDS[name](Rebuild(pair))
        elif name in COPIES:
            play_copied, is_replacement = COPIES[name]
            with ExitStack() as hold:
                play_copied(Copied(pair, hold, is_replacement=is_replacement))
        else:
            CASES[name](Zeroed(pair))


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
