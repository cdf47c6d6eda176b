"""The target of a resync joins only when it has recorded each block that was left out as lost."""

from unittest import mock

import pytest

from repl.core import stalls
from repl.core.handshake import hello
from repl.core.model import condemned
from repl.core.model.coverage import Coverage
from repl.core.model.pins import Trust
from repl.core.resync.source import Source
from tests.sim import node as nodes
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, leave_out_a_block, paired, write_without_secondary
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.disk import Flaw
from tests.sim.healing.work import OFF
from tests.sim.ledger import OpKind


def resync_without_the_block(pair: Pair) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    pair.secondary.start()


def leave_the_target_alone(pair: Pair) -> None:
    source, target = pair.primary, pair.secondary
    source.demote(lambda _verdict: None)
    pair.until(lambda: not source.core.is_primary)
    pair.scenario.run(1.0)
    pair.world.promote(target)
    pair.until(lambda: target.serving)
    pair.primary, pair.secondary = target, source
    pair.lose_secondary()


def test_a_target_without_digests_does_not_serve_its_older_block() -> None:
    with paired() as pair:
        work_of(pair.secondary).mode = OFF
        resync_without_the_block(pair)
        pair.until(pair.world.established)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == [(AT, BLOCK_BYTES)]


def test_a_target_without_digests_drops_them_at_a_start_after_the_loss_has_ended() -> None:
    with paired() as pair:
        work_of(pair.secondary).mode = OFF
        resync_without_the_block(pair)
        pair.until(pair.world.established)
        pair.write(AT)
        pair.until(lambda: not pair.secondary.core.damaged, 120.0)
        pair.lose_secondary()
        pair.secondary.start()
        assert not pair.secondary.core.coverage.is_on


def test_the_source_says_that_its_target_cannot_write_its_digests() -> None:
    with paired() as pair:
        work_of(pair.secondary).place.failing.add("write")
        resync_without_the_block(pair)
        pair.scenario.run(33.0)
        assert "state_dir" in stalls.why_stalled(pair.primary.core.state.others()[0]).why


def test_such_a_target_joins_with_the_loss_once_it_can_write_them() -> None:
    with paired() as pair:
        work_of(pair.secondary).place.failing.add("write")
        resync_without_the_block(pair)
        pair.scenario.run(20.0)
        work_of(pair.secondary).place.failing.clear()
        pair.until(pair.world.established)
        assert pair.checker.stored(pair.secondary, AT) == pair.checker.stored(pair.primary, AT)


def has_the_digest(pair: Pair) -> bool:
    digest = pair.checker.stored(pair.primary, AT)
    return bool(digest) and pair.checker.stored(pair.secondary, AT) == digest


def test_a_target_gets_the_digest_of_a_shared_bit_although_the_connection_ends_before() -> None:
    with paired(block_shift=14) as pair:
        with mock.patch.object(Source, "_share"):
            resync_without_the_block(pair)
            pair.scenario.run(5.0)
            pair.secondary.crash()
        pair.secondary.start()
        pair.until(pair.world.established)
        assert has_the_digest(pair)


@pytest.mark.parametrize("block_shift", [12, 14])
def test_a_recovery_beside_a_waiting_write_leaves_its_target_the_digest(block_shift: int) -> None:
    with paired(block_shift=block_shift) as pair:
        leave_out_a_block(pair)
        (write,) = write_without_secondary(pair, [(0, BLOCK_BYTES)])
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            pair.secondary.start()
        pair.until(lambda: write.acked and pair.world.established())
        assert has_the_digest(pair)


def recover_a_target_that_cannot_record_the_loss(pair: Pair) -> None:
    for node in (pair.primary, pair.secondary):
        pair.checker.plant(node, AT, 1)
    pair.secondary.crash()
    pair.checker.on_file_fault(pair.secondary)
    work_of(pair.secondary).remove_file()
    work_of(pair.secondary).place.failing.add("write")
    pair.scenario.run(0.1)
    (target,) = pair.primary.core.state.others()
    target.mark_dirty(AT, BLOCK_BYTES)  # as for a write that the target has not synced
    with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
        pair.secondary.start()


def test_the_target_of_a_recovery_does_not_join_without_the_digest() -> None:
    with paired() as pair:
        recover_a_target_that_cannot_record_the_loss(pair)
        pair.scenario.run(30.0)
        assert not pair.world.established()


def test_clients_do_not_wait_for_such_a_target() -> None:
    with paired() as pair:
        recover_a_target_that_cannot_record_the_loss(pair)
        pair.scenario.run(2.0)
        requests = [(OpKind.WRITE, 0, BLOCK_BYTES), (OpKind.FLUSH, 0, 0)]
        assert all(op.acked for op in seeds.ask(pair.scenario, requests, 30.0))


def test_such_a_target_does_not_keep_its_source_from_being_promoted() -> None:
    with paired() as pair:
        pair.primary.demote(lambda _verdict: None)
        pair.scenario.run(5.0)
        recover_a_target_that_cannot_record_the_loss(pair)
        pair.scenario.run(30.0)
        pair.world.promote(pair.primary)
        pair.until(lambda: pair.primary.serving)
        assert pair.secondary.core.record.inconsistent


def test_a_write_to_a_block_that_shares_its_bit_leaves_a_lost_block_unreadable() -> None:
    with paired(block_shift=14) as pair:
        leave_out_a_block(pair)
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT + BLOCK_BYTES, BLOCK_BYTES)], 30.0)
        assert pair.fetch().lost == [(AT, BLOCK_BYTES)]


def test_a_write_of_the_lost_block_itself_is_accepted_although_it_shares_its_bit() -> None:
    with paired(block_shift=14) as pair:
        leave_out_a_block(pair)
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        assert op.acked


def zero_the_block(pair: Pair) -> None:
    (op,) = seeds.ask(pair.scenario, [(OpKind.ZERO, AT, BLOCK_BYTES)], 30.0)
    pair.until(lambda: op.acked)


@pytest.mark.parametrize("ranges_max", [condemned.RANGES_MAX, 0])
def test_a_lost_block_is_served_once_a_client_has_written_the_targets_older_content(ranges_max):
    with paired() as pair, mock.patch.object(condemned, "RANGES_MAX", ranges_max):
        zero_the_block(pair)
        leave_out_a_block(pair)
        pair.lose_secondary()
        zero_the_block(pair)
        pair.write(AT - BLOCK_BYTES)  # a hole would be sent without a comparison
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            pair.secondary.start()
        pair.until(pair.world.established)
        leave_the_target_alone(pair)
        assert not pair.fetch().lost


def test_a_block_is_served_once_a_client_has_written_what_its_damage_shows_on_the_target() -> None:
    with paired() as pair:
        pair.lose_secondary()
        for place in range(AT, AT + BLOCK_BYTES, SECTOR_BYTES):
            disk_of(pair.secondary).plant(place, Flaw(bytes(SECTOR_BYTES), 0, is_exposed=False))
        zero_the_block(pair)
        pair.write(AT - BLOCK_BYTES)  # a hole would be sent without a comparison
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            pair.secondary.start()
        pair.until(pair.world.established)
        pair.scenario.run(120.0)  # the background pass checks the block
        assert not pair.fetch().lost


def test_zeroes_are_served_although_a_target_of_0_5_calls_its_damage_equal() -> None:
    with (
        mock.patch.object(hello, "DIGESTS_LEVEL", 0),
        mock.patch.object(Coverage, "with_damage", lambda _self, _at, _size, bits, _damaged: bits),
    ):
        test_a_block_is_served_once_a_client_has_written_what_its_damage_shows_on_the_target()


def test_the_trim_of_a_hole_that_is_damage_reaches_a_secondary_that_was_away() -> None:
    with paired() as pair:
        pair.lose_secondary()
        disk = disk_of(pair.primary)
        for place in range(AT, AT + BLOCK_BYTES, SECTOR_BYTES):
            disk.plant(place, Flaw(bytes(SECTOR_BYTES), 0, is_exposed=False))
        disk.allocated[AT // BLOCK_BYTES] = 0
        (op,) = seeds.ask(pair.scenario, [(OpKind.TRIM, AT, BLOCK_BYTES)], 30.0)
        assert op.acked
        pair.secondary.start()
        pair.until(pair.world.established)
        assert not any(disk_of(pair.secondary).shown(AT, BLOCK_BYTES))
