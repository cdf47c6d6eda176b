"""Single situations with stored digests that random seeds reach too rarely."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from repl.core.model.growth import GrowOrder
from repl.core.model.pins import Trust
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import Fetched, VerifyOrder
from repl.core.verify import digests
from tests.sim import growth_work
from tests.sim import node as nodes
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.geometry import MIB
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, CASES, Pair, leave_out_a_block, paired, play
from tests.sim.healing.checker import blocks_in, disk_of, work_of
from tests.sim.healing.work import FILE_NAME
from tests.sim.ledger import Op, OpKind
from tests.sim.verifying.seeds import run_order


@pytest.fixture
def pair() -> Iterator[Pair]:
    with paired() as made:
        yield made


@pytest.mark.parametrize("name", CASES)
def test_no_case_breaks_a_promise(name: str) -> None:
    play(name)


@pytest.mark.parametrize("failing", [set(), {"write"}], ids=["stores", "cannot store"])
def test_a_target_drops_its_old_digest_of_a_block_that_is_left_out(pair: Pair, failing) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    work_of(pair.secondary).place.failing |= failing
    with mock.patch.object(digests, "BATCH_WAIT_S", 60.0):
        pair.secondary.start()
        pair.scenario.run(5.0)
    pair.secondary.crash()
    work_of(pair.secondary).place.failing.clear()
    pair.secondary.start()
    pair.until(pair.world.established)
    results = run_order(pair.scenario, [pair.primary], VerifyOrder(heals=True))
    assert [blocks_in(each.ranges) for each in results.damage] == [{AT}, {AT}]


@pytest.mark.parametrize("kind", [OpKind.WRITE, OpKind.ZERO, OpKind.TRIM])
def test_a_change_to_a_part_of_a_block_that_was_left_out_is_rejected(pair: Pair, kind) -> None:
    leave_out_a_block(pair)
    (op,) = seeds.ask(pair.scenario, [(kind, AT, SECTOR_BYTES)], 30.0)
    assert op.ended is not None and not op.acked
    assert blocks_in(pair.secondary.core.damaged) == {AT}


def test_damage_that_the_peers_digest_has_proven_stays_known_without_the_peer(pair: Pair) -> None:
    pair.checker.on_file_fault(pair.primary)
    work_of(pair.primary).folder.files[FILE_NAME].data[4096] ^= 1
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.lose_secondary()
    assert pair.fetch().lost == [(AT, BLOCK_BYTES)]


def test_a_read_of_damage_waits_for_a_member_that_reconnects(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.primary.disconnect()
    fetched = pair.fetch()
    assert [offset for offset, _ in fetched.patches] == [AT] and not fetched.lost


def test_a_fetch_of_many_pieces_ends_on_a_failed_replica(pair: Pair) -> None:
    found: list[Fetched] = []
    node = pair.primary
    node.turn(lambda: node.disk_failed("read: the disk said no"))
    node.turn(lambda: node.core.verification.urgent.fetch([(AT, 512)] * 2000, found.append))
    assert [each.is_interrupted for each in found] == [True]


def test_a_backing_that_a_start_cannot_prove_keeps_its_digests(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    pair.lose_secondary()
    pair.primary.crash()
    with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
        pair.primary.start()
    pair.world.replace_disk(pair.secondary, blank=False)
    pair.secondary.start()
    pair.until(pair.world.established)
    assert not disk_of(pair.primary).flaws and not disk_of(pair.secondary).flaws


def test_new_space_in_an_extent_with_a_table_gets_digests(pair: Pair) -> None:
    verdicts = growth_work.order(pair.primary, GrowOrder(2 * MIB, frozenset()))
    pair.until(lambda: verdicts)
    pair.until(lambda: pair.checker.stored(pair.primary, MIB - BLOCK_BYTES))


def test_a_digest_file_from_after_the_metadata_is_dropped(pair: Pair) -> None:
    node, before = pair.primary, pair.primary.core.record
    pair.write(AT)
    pair.write(AT)
    assert not work_of(node).digests.open(before.digests_id, before.digests_serial)


def test_a_crash_recovery_ends_although_a_waiting_write_holds_a_damaged_block(pair: Pair) -> None:
    world, primary, secondary = pair.world, pair.primary, pair.secondary
    pair.checker.plant(primary, AT, 1)
    client = Client(world, pair.scenario.plan.load)
    client.attach_to(primary)
    secondary.crash()
    pair.until(lambda: primary.core.state.peers[secondary.name].phase is Phase.DOWN)
    # The first waits for the secondary, and the second for the first.
    for offset in (AT - BLOCK_BYTES, AT - 512):
        client.submit(Op(world.next_version(), OpKind.WRITE, offset, BLOCK_BYTES, False))
    with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
        secondary.start()
    pair.until(lambda: client.idle and world.established(), 4.0)


@pytest.mark.parametrize("has_digest", [True, False])
def test_a_resync_leaves_out_an_unreadable_block_that_its_target_lacks(
    pair: Pair, has_digest
) -> None:
    pair.lose_secondary()
    if has_digest:
        pair.write(AT)
    else:
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, 2 * BLOCK_BYTES)], 30.0)
    pair.checker.spoil(pair.primary, AT)
    pair.secondary.start()
    pair.until(pair.world.established)
    results = run_order(pair.scenario, [pair.primary], VerifyOrder(heals=True))
    assert blocks_in(results.lost) == {AT} and pair.fetch().lost == [(AT, BLOCK_BYTES)]
    assert disk_of(pair.primary).bad == {AT}
    assert blocks_in(pair.secondary.core.damaged) == {AT}


def test_a_read_of_damage_fails_beside_a_heal_that_hangs(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    run_order(pair.scenario, [pair.primary], VerifyOrder())
    pair.primary.held.add("transfers")
    seeds.heal_damage(pair.scenario, pair.primary, ())
    pair.scenario.run(1.0)
    pair.secondary.crash()
    assert pair.fetch().lost == [(AT, BLOCK_BYTES)]
