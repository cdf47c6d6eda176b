"""A lost block stays unreadable without its digest, and until it is overwritten, but no longer."""

import contextlib
import itertools
import random
from dataclasses import replace
from unittest import mock

import pytest

from repl.core import wire
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.verify.requests import DECLINED
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.healing import seeds
from tests.sim.healing.busy_cases import Busy
from tests.sim.healing.cases import AT, MIB, Pair, leave_out_a_block, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.test_left_out import leave_the_target_alone
from tests.sim.healing.work import OFF
from tests.sim.ledger import Op, OpKind
from tests.sim.node import Node
from tests.sim.three import damage_cases
from tests.sim.verifying.seeds import run_order

LOST = [(AT, BLOCK_BYTES)]


def uncover(node: Node) -> None:
    """Drop the digest, as a grow does that joins its bit with one that is set."""
    node.turn(lambda: node.core.coverage.uncover(AT, BLOCK_BYTES))


def uncover_both(pair: Pair) -> None:
    for node in (pair.primary, pair.secondary):
        pair.checker.on_file_fault(node)
        uncover(node)


def lose_the_digest_file(pair: Pair, node: Node) -> None:
    node.crash()
    pair.checker.on_file_fault(node)
    work_of(node).remove_file()
    node.start()
    pair.until(pair.world.established)


def promote_again(pair: Pair) -> None:
    pair.scenario.run(10.0)
    pair.world.promote(pair.primary)
    pair.until(lambda: pair.primary.serving)


def test_two_replicas_that_missed_the_same_write_do_not_agree_on_the_older_block() -> None:
    with damage_cases.with_digests() as three:
        _, b, c = three.nodes
        damage_cases.a_lost_block_stays_listed_when_the_two_that_missed_it_meet(three)
        three.world.trio.place(b, (c.name,))
        three.world.trio.place(c, (b.name,))
        three.until(lambda: b.core.state.third is None and b.serving, 60.0)
        three.await_pair(b, c)
        found = []
        b.turn(lambda: b.core.verification.fetch_damaged(damage_cases.AT, 1, found.append))
        three.until(lambda: found)
        assert found[0].lost


@pytest.mark.parametrize("block_shift", [12, 14])
def test_a_verify_keeps_a_lost_block_without_a_digest_unreadable(block_shift: int) -> None:
    with paired(block_shift=block_shift) as pair:
        leave_out_a_block(pair)
        uncover_both(pair)
        results = run_order(pair.scenario, [pair.primary], VerifyOrder(heals=True))
        assert results.lost
        assert pair.fetch().lost == LOST


def test_a_lost_block_stays_unreadable_after_a_rollback_has_written_its_neighbour() -> None:
    with paired(block_shift=14) as pair:
        leave_out_a_block(pair)
        healer = pair.primary.core.verification.overwrites._partial_writes
        healer.__class__ = type("RollingBack", (type(healer),), {"_is_rolling_back": True})
        pair.checker.on_file_fault(pair.primary)
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT + BLOCK_BYTES, BLOCK_BYTES)], 30.0)
        assert op.acked
        pair.scenario.run(20.0)
        assert pair.fetch().lost == LOST


def test_a_target_that_has_lost_its_digest_file_does_not_serve_its_older_block() -> None:
    with paired() as pair:
        leave_out_a_block(pair)
        lose_the_digest_file(pair, pair.secondary)
        uncover_both(pair)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == LOST


def test_a_long_unaligned_write_replaces_a_lost_block_where_a_frame_would_end() -> None:
    with paired() as pair:
        at = wire.PAYLOAD_BYTES_MAX
        pair.write(at)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        pair.until(lambda: pair.checker.stored(pair.secondary, at))
        pair.checker.plant(pair.primary, at, 1)
        pair.checker.plant(pair.secondary, at, 2)
        assert run_order(pair.scenario, [pair.primary], VerifyOrder()).lost
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, 512, 2 * at)], 30.0)
        assert op.acked
        for node in (pair.primary, pair.secondary):
            assert not node.core.coverage.condemned.ranges


def test_a_long_unaligned_write_replaces_a_block_that_only_the_secondary_condemns() -> None:
    with paired() as pair:
        at = wire.PAYLOAD_BYTES_MAX
        coverage = pair.secondary.core.coverage
        pair.write(at)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        pair.until(lambda: pair.checker.stored(pair.secondary, at))
        pair.checker.plant(pair.secondary, at, 2)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        pair.checker.on_file_fault(pair.secondary)
        pair.secondary.turn(lambda: coverage.uncover(at, BLOCK_BYTES))
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, 512, 2 * at)], 30.0)
        assert op.acked
        assert not coverage.condemned.ranges


def test_a_block_that_a_verify_finds_lost_stays_so_without_a_digest() -> None:
    with paired() as pair:
        pair.checker.plant(pair.primary, AT, 1)
        pair.checker.plant(pair.secondary, AT, 2)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        uncover_both(pair)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == LOST


def test_the_same_damage_on_both_is_served_if_no_resync_has_left_it_out() -> None:
    with paired() as pair:
        for node in (pair.primary, pair.secondary):
            pair.checker.plant(node, AT, 1)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        assert not pair.fetch().lost


@pytest.mark.parametrize("block_shift", [12, 14])
def test_a_resync_ends_without_a_lost_block_that_has_no_digest(block_shift: int) -> None:
    with paired(block_shift=block_shift) as pair:
        leave_out_a_block(pair)
        uncover_both(pair)
        pair.world.compare_all(pair.secondary)
        pair.until(lambda: not pair.world.established())
        pair.until(pair.world.established)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == LOST


@pytest.mark.parametrize("block_shift", [12, 14])
@pytest.mark.parametrize("is_target_read", [False, True])
def test_an_overwritten_block_is_readable_after_a_crash_at_the_reply(
    block_shift: int, is_target_read: bool
) -> None:
    with paired(block_shift=block_shift) as pair:
        leave_out_a_block(pair)
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        assert op.acked
        for node in (pair.primary, pair.secondary):
            node.crash()
            node.start()
        promote_again(pair)
        if is_target_read:
            leave_the_target_alone(pair)
        assert not pair.fetch().lost


def list_damage(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())


@pytest.mark.parametrize("kind", [OpKind.WRITE, OpKind.TRIM])
@pytest.mark.parametrize("spoil", [list_damage, leave_out_a_block])
def test_a_power_loss_does_not_bring_back_damage_that_was_overwritten(spoil, kind: OpKind) -> None:
    with paired() as pair:
        spoil(pair)
        (op,) = seeds.ask(pair.scenario, [(kind, AT, BLOCK_BYTES)], 30.0)
        assert op.acked
        Busy(pair).restart(Loss.ALL)
        assert not disk_of(pair.primary).in_range(AT, BLOCK_BYTES)


def is_exposed(node: Node) -> bool:
    """Return whether the block is wrong, and neither its digest nor a condemnation shows that."""
    coverage = node.core.coverage
    is_marked = coverage.condemned.within(AT, 1) or not coverage.uncovered.any_in(AT, 1)
    return bool(disk_of(node).in_range(AT, BLOCK_BYTES)) and not is_marked


def list_damage_of_the_secondary(pair: Pair) -> None:
    pair.checker.plant(pair.secondary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())


def begin_a_change(pair: Pair, kind: OpKind, events: int) -> bool:
    """Simulate so many events of a change at `AT`. Return whether it is still under way."""
    client = Client(pair.world, pair.scenario.plan.load)
    client.attach_to(pair.primary)
    client.submit(op := Op(pair.world.next_version(), kind, AT, BLOCK_BYTES, False))
    counter = itertools.count()
    pair.until(lambda: op.acked or next(counter) >= events)
    return not op.acked


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OpKind.WRITE, OpKind.TRIM])
@pytest.mark.parametrize("spoil", [list_damage, list_damage_of_the_secondary, leave_out_a_block])
def test_no_power_loss_in_a_change_of_known_damage_exposes_it(spoil, kind: OpKind) -> None:
    for events in itertools.count(step=2):
        with paired() as pair:
            spoil(pair)
            if not begin_a_change(pair, kind, events):
                return
            for node in (pair.primary, pair.secondary):
                node.lose_power(Loss.ALL, random.Random(0))
            for node in (pair.primary, pair.secondary):
                node.start()
                pair.until(lambda node=node: node.running)
                assert not is_exposed(node), events


def test_a_secondary_keeps_a_block_condemned_if_its_primary_dies_before_the_write_lands() -> None:
    with paired() as pair:
        leave_out_a_block(pair)
        condemned = pair.secondary.core.coverage.condemned
        pair.secondary.held.add("commits")
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 0.5)
        assert not condemned.ranges
        pair.primary.crash()
        pair.until(lambda: not pair.secondary.core.state.peers[pair.primary.name].connected)
        pair.secondary.release()
        pair.scenario.run(1.0)
        assert condemned.within(AT, BLOCK_BYTES) == LOST


def test_a_trim_of_a_hole_is_acknowledged_only_when_the_secondary_has_stored_its_release() -> None:
    with paired() as pair:
        node = pair.secondary
        seeds.ask(pair.scenario, [(OpKind.TRIM, 0, node.core.size_bytes)], 30.0)
        pair.scenario.run(20.0)
        commits = node.core.state.commits
        node.turn(lambda: node.core.verification.digests.condemn([(AT, 16 * BLOCK_BYTES)]))
        pair.until(lambda: commits.stored.condemned)
        pair.world.set_slow(node, 100.0)
        # Each trim races with a commit, whose duration is random.
        for offset in range(AT, AT + 15 * BLOCK_BYTES, BLOCK_BYTES):
            (op,) = seeds.ask(pair.scenario, [(OpKind.TRIM, offset, BLOCK_BYTES)], 30.0)
            assert op.acked
            assert commits.stored.condemned[0] == offset + BLOCK_BYTES


def test_a_block_that_was_overwritten_without_the_target_is_readable_there() -> None:
    with paired() as pair:
        leave_out_a_block(pair)
        pair.lose_secondary()
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        pair.secondary.start()
        pair.until(pair.world.established)
        leave_the_target_alone(pair)
        assert not pair.fetch().lost


@pytest.mark.parametrize("block_shift", [12, 14])
def test_a_repair_accepts_a_lost_block_that_has_no_digest(block_shift: int) -> None:
    with paired(block_shift=block_shift) as pair:
        leave_out_a_block(pair)
        uncover_both(pair)
        pair.checker.on_choice()
        run_order(pair.scenario, [pair.primary], VerifyOrder(source=pair.primary.name))
        leave_the_target_alone(pair)
        assert not pair.fetch().lost


@pytest.mark.parametrize("is_right", [False, True])
def test_beside_a_leader_that_cannot_condemn_only_a_block_with_its_digest_is_released(
    is_right: bool,
) -> None:
    with paired() as pair:
        leader, other = pair.primary, pair.secondary
        if not is_right:
            pair.checker.plant(other, AT, 1)
        other.turn(lambda: other.core.verification.digests.condemn(LOST))
        for node in (leader, other):
            peer = node.core.state.peers[pair.world.other(node).name]
            peer.their_hello = replace(peer.their_hello, digests_level=0)
        pair.checker.plant(leader, AT, 2)  # so that the verify examines the block
        run_order(pair.scenario, [leader], VerifyOrder())
        assert other.core.coverage.condemned.within(*LOST[0]) == ([] if is_right else LOST)


def test_a_partial_write_is_rejected_before_the_resync_has_listed_the_loss() -> None:
    with paired() as pair:
        pair.lose_secondary()
        pair.write(AT)
        pair.checker.plant(pair.primary, AT, 1)
        pair.secondary.start()
        core = pair.primary.core
        pair.until(lambda: core.coverage.condemned.ranges)
        assert not core.state.listed
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT + 1024, 512)], 30.0)
        assert op.ended is not None and not op.acked


@pytest.mark.parametrize(("block_shift", "span"), [(12, (AT + 1024, 512)), (14, (AT + 4096, 4096))])
def test_a_resync_replaces_damage_of_its_target_whose_digest_a_write_would_remove(
    block_shift: int, span: tuple[int, int]
) -> None:
    with paired(block_shift=block_shift) as pair:
        list_damage_of_the_secondary(pair)
        pair.lose_secondary()
        seeds.ask(pair.scenario, [(OpKind.WRITE, 0, BLOCK_BYTES)], 30.0)
        client = Client(pair.world, pair.scenario.plan.load)
        client.attach_to(pair.primary)
        pair.secondary.start()
        pair.until(lambda: pair.primary.core.state.peers[pair.secondary.name].mirroring)
        client.submit(op := Op(pair.world.next_version(), OpKind.WRITE, *span, False))
        pair.until(lambda: op.acked and pair.world.established())
        assert not disk_of(pair.secondary).in_range(AT, BLOCK_BYTES)


PART = (OpKind.WRITE, AT + 1024, 512)


def test_a_partial_write_does_not_hide_damage_that_the_primary_has_failed_to_heal() -> None:
    with paired() as pair:
        list_damage_of_the_secondary(pair)
        replica = pair.secondary.core.verification.replica
        with mock.patch.object(replica, "carry_out", lambda _r, _v, then, _s: then(DECLINED)):
            (op,) = seeds.ask(pair.scenario, [PART], 30.0)
        pair.until(lambda: op.acked and pair.world.established())
        assert not disk_of(pair.secondary).in_range(AT, BLOCK_BYTES)


def test_a_partial_write_waits_for_the_heal_of_a_replica_that_is_joining() -> None:
    with paired() as pair:
        list_damage_of_the_secondary(pair)
        pair.lose_secondary()
        seeds.ask(pair.scenario, [(OpKind.WRITE, 0, BLOCK_BYTES)], 30.0)
        client = Client(pair.world, pair.scenario.plan.load)
        client.attach_to(pair.primary)
        pair.secondary.start()
        peer = pair.primary.core.state.peers[pair.secondary.name]
        pair.until(lambda: peer.phase is Phase.JOINING)
        connection_number = peer.connection_number
        client.submit(op := Op(pair.world.next_version(), *PART, False))
        pair.until(lambda: op.acked and pair.world.established())
        assert not disk_of(pair.secondary).in_range(AT, BLOCK_BYTES)
        assert peer.connection_number == connection_number


def test_a_partial_write_to_a_healed_block_needs_no_resync_while_it_is_still_listed() -> None:
    with paired() as pair:
        list_damage_of_the_secondary(pair)
        peer = pair.primary.core.state.peers[pair.secondary.name]
        connection_number = peer.connection_number
        with mock.patch.object(pair.primary.core.verification, "_send"):
            (op,) = seeds.ask(pair.scenario, [PART], 30.0)
        assert op.acked
        assert peer.connection_number == connection_number


def test_a_partial_write_to_the_same_damage_on_both_condemns_nothing() -> None:
    with paired() as pair:
        for node in (pair.primary, pair.secondary):
            pair.checker.plant(node, AT, 1)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        (op,) = seeds.ask(pair.scenario, [PART], 30.0)
        assert op.acked
        assert not pair.secondary.core.coverage.condemned.recorded


def test_listed_damage_is_healed_after_its_node_has_lost_its_digest_file() -> None:
    with paired() as pair:
        list_damage_of_the_secondary(pair)
        lose_the_digest_file(pair, pair.secondary)
        assert not is_exposed(pair.secondary)
        run_order(pair.scenario, [pair.primary], VerifyOrder(heals=True))
        assert not disk_of(pair.secondary).in_range(AT, BLOCK_BYTES)
        assert not pair.secondary.core.damaged


def test_a_secondary_without_digests_keeps_the_damage_that_its_peer_has_proven() -> None:
    with paired() as pair:
        work_of(pair.secondary).mode = OFF
        pair.lose_secondary()
        pair.secondary.start()
        pair.until(pair.world.established)
        list_damage_of_the_secondary(pair)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == LOST


def test_a_follower_without_digests_keeps_the_damage_that_the_others_have_proven() -> None:
    with damage_cases.with_digests() as three:
        work_of(three.c).mode = OFF
        three.lose_follower()
        three.start_follower()
        three.rot(three.c)
        three.verify()
        assert three.c.core.coverage.condemned.within(damage_cases.AT, 1)


def dropping_heals(node: Node) -> contextlib.AbstractContextManager[object]:
    """Have a node's disk report the success of each heal, and write nothing."""
    return mock.patch.object(work_of(node).jobs, "_write")


def test_a_partial_write_does_not_hide_damage_whose_heal_the_disk_has_dropped() -> None:
    with paired() as pair:
        list_damage_of_the_secondary(pair)
        with dropping_heals(pair.secondary):
            (op,) = seeds.ask(pair.scenario, [PART], 30.0)
        pair.until(lambda: op.acked and pair.world.established())
        assert not disk_of(pair.secondary).in_range(AT, BLOCK_BYTES)


def test_a_block_without_a_digest_stays_unreadable_if_the_disk_drops_its_heal() -> None:
    with paired() as pair:
        verification = pair.primary.core.verification
        list_damage(pair)
        work_of(pair.primary).has_room = False
        pair.checker.on_file_fault(pair.primary)
        pair.primary.turn(verification.on_digest_file_lost)
        with dropping_heals(pair.primary):
            pair.primary.turn(lambda: verification.urgent.heal(LOST, lambda _lost: None))
            pair.scenario.run(1.0)
        pair.lose_secondary()
        assert pair.fetch().lost == LOST


def test_a_block_without_a_digest_stays_unreadable_if_its_heal_is_interrupted() -> None:
    with paired() as pair:
        core = pair.primary.core
        pair.checker.plant(pair.primary, AT, 1)
        pair.checker.on_file_fault(pair.primary)
        uncover(pair.primary)
        pair.primary.held.add("commits")
        pair.primary.turn(lambda: core.verification.urgent.heal(LOST, lambda _lost: None))
        pair.until(lambda: core.state.rewritten)
        pair.secondary.crash()
        pair.scenario.run(1.0)
        pair.primary.release()
        assert pair.fetch().lost == LOST


def test_a_replica_without_digests_keeps_damage_that_only_an_absent_one_can_heal() -> None:
    with damage_cases.with_digests() as three:
        work_of(three.b).mode = OFF
        three.b.stop()
        three.until(lambda: not three.b.running)
        three.b.start()
        three.until(lambda: three.world.trio.is_in_sync, 60.0)
        three.lose_follower()
        three.checker.plant(three.a, damage_cases.AT, 1)
        three.checker.plant(three.b, damage_cases.AT, 2)
        three.verify()
        assert three.b.core.coverage.condemned.within(damage_cases.AT, 1)


def lose_the_source_for_good(pair: Pair) -> None:
    """Promote the target of a resync, which goes back to its image."""
    pair.primary.crash()
    pair.scenario.run(10.0)
    pair.primary, pair.secondary = pair.secondary, pair.primary
    pair.world.promote(pair.primary, PromoteRequest(lose_data=True))
    pair.until(lambda: pair.primary.serving)


def test_a_rollback_to_an_image_condemns_the_damage_that_the_resync_has_overwritten() -> None:
    with paired(8 * MIB) as pair:
        target = pair.secondary
        list_damage_of_the_secondary(pair)
        pair.lose_secondary()
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        target.start()
        pair.until(lambda: not disk_of(target).in_range(AT, BLOCK_BYTES))
        lose_the_source_for_good(pair)
        assert pair.fetch().lost == LOST


def test_a_full_resync_that_has_only_begun_releases_no_damage() -> None:
    with paired(8 * MIB) as pair:
        target = pair.secondary
        list_damage_of_the_secondary(pair)
        pair.world.compare_all(target)
        pair.until(lambda: not target.core.coverage.listed)
        assert target.core.coverage.condemned.within(AT, BLOCK_BYTES) == LOST


def list_a_bad_sector_without_digests(pair: Pair) -> None:
    """Leave the secondary with a listed bad sector, which no check has mended."""
    for node in (pair.secondary, pair.primary):
        node.turn(lambda node=node: node.core.verification.configure_digests(False))
    pair.checker.spoil(pair.secondary, AT)
    secondary = pair.secondary
    secondary.turn(lambda: secondary.core.verification.replica.list_damage(LOST))
    pair.scenario.run(1.0)
    assert secondary.core.coverage.guards.ranges


def test_a_replica_without_digests_serves_a_listed_block_that_was_overwritten() -> None:
    with paired() as pair:
        list_a_bad_sector_without_digests(pair)
        for write in (PART, (OpKind.WRITE, AT, BLOCK_BYTES)):
            (op,) = seeds.ask(pair.scenario, [write], 30.0)
            pair.until(lambda op=op: op.acked and pair.world.established())
        assert not pair.secondary.core.coverage.condemned.ranges


def test_a_write_releases_a_block_that_a_replica_without_digests_has_on_record() -> None:
    with paired() as pair:
        secondary = pair.secondary
        work_of(secondary).mode = OFF
        secondary.turn(lambda: secondary.core.verification.configure_digests(False))
        pair.checker.plant(secondary, AT, 1)
        secondary.turn(lambda: secondary.core.coverage.condemned.add_all(LOST))
        pair.lose_secondary()
        secondary.start()
        pair.until(pair.world.established)
        (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCK_BYTES)], 30.0)
        assert op.acked and not secondary.core.coverage.condemned.ranges
