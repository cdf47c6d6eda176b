"""The limit and a full filesystem: the oldest snapshots go, and no more than a write needs."""

import errno
from dataclasses import replace
from unittest import mock

import pytest

from repl.core.model import snapshot_index
from repl.disk.delta.delta import Delta
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import QUICK_BYTES, ROOMY_BYTES, Declined
from tests.disk.replica.snapshots.model import NO_LIMIT, Node

#: Each snapshot of `stocked` holds this many blocks.
BLOCKS = 40


def stocked(count=4):
    """Return a node whose deltas have no block in common, and no space allocated ahead."""
    node = Node()
    node.fill(0, (count + 2) * BLOCKS)
    for number in range(count):
        node.cut()
        node.fill(number * BLOCKS, BLOCKS)
    return node


def reach_the_limit(node):
    node.area.bytes_max = node.area.holdings().used_bytes


def reach_the_reserve(node):
    node.place.size_bytes -= node.place.free_bytes()
    node.place.removed = []


def fill_up(node):
    """As if another program had taken the reserve, too."""
    node.place.size_bytes -= node.place.room_bytes()
    node.place.removed = []


def reach_a_quota(node):
    fill_up(node)
    node.place.hides_end = node.place.writes_partly = True


FULL = (reach_the_reserve, fill_up, reach_a_quota)


def check_after_a_power_cut(node):
    node.check_whole()
    node.lose_power()
    node.reopen()
    node.check()
    node.check_whole()


@pytest.mark.parametrize("run_short", [reach_the_limit, *FULL])
def test_a_write_costs_only_the_oldest_snapshot(run_short):
    node = stocked()
    run_short(node)
    node.fill(4 * BLOCKS, 4)
    assert (node.given_up, node.held) == ([(1, "")], [2, 3, 4])
    assert len(node.index.bookmarks) == 4
    check_after_a_power_cut(node)


@pytest.mark.parametrize("run_short", [reach_the_limit, *FULL])
def test_a_write_that_is_larger_than_the_area_costs_all_snapshots_and_no_bookmark(run_short):
    node = stocked(2)
    run_short(node)
    node.fill(2 * BLOCKS, 4 * BLOCKS)
    assert (node.given_up, node.index.links) == ([(1, ""), (2, "")], ())
    assert len(node.index.bookmarks) == 2
    node.check()


@pytest.mark.parametrize("run_short", [reach_the_limit, *FULL])
@pytest.mark.parametrize("deleted", [1, 2, 4])
def test_deleting_costs_no_other_snapshot(run_short, deleted):
    node = stocked()
    run_short(node)
    if deleted != 1:
        node.place.size_bytes += BLOCK_BYTES  # for the snapshot index
    node.delete(deleted)
    node.settle()
    assert node.given_up == []
    node.place.size_bytes = NO_LIMIT
    node.settle()
    assert len(node.index.links) == 3
    check_after_a_power_cut(node)


def test_only_a_save_that_takes_new_space_looks_at_the_filesystem():
    node = stocked()
    node.fill(4 * BLOCKS)
    reach_the_reserve(node)
    with mock.patch.object(node.place, "free_bytes", side_effect=AssertionError):
        node.area.save([(4 * BLOCKS + 1, node.area._read_block(4 * BLOCKS + 1))])
        node.area.holdings(looks=False)
    for block in range(4 * BLOCKS + 2, 6 * BLOCKS):
        node.area.save([(block, node.area._read_block(block))])
        assert node.place.free_bytes() >= 0
    assert node.held == [2, 3, 4]


def with_space_ahead(*, is_live):
    """Return a node whose live delta, or the one before it, has zeroes behind its log."""
    node = stocked(2)
    node.fill(2 * BLOCKS)
    if not is_live:
        node.cut()
    assert sum(delta.has_allocated(BLOCKS) for delta in node.area.view.deltas.values()) == 1
    return node


@pytest.mark.parametrize("run_short", FULL)
@pytest.mark.parametrize("is_live", [False, True])
def test_space_that_is_allocated_ahead_goes_before_a_save_costs_a_snapshot(run_short, is_live):
    node = with_space_ahead(is_live=is_live)
    run_short(node)
    node.fill(3 * BLOCKS, 4)
    assert node.given_up == []
    check_after_a_power_cut(node)


def test_space_that_is_allocated_ahead_goes_before_a_snapshot_index_costs_a_snapshot():
    node = with_space_ahead(is_live=True)
    fill_up(node)
    node.area.suspect()
    assert node.area.take_given_up() == ()
    assert node.area.view.index.suspect == (1, 2)


def test_space_that_is_allocated_ahead_goes_before_a_full_backing_costs_a_snapshot():
    node = with_space_ahead(is_live=True)
    reach_the_reserve(node)
    node.place.size_bytes -= BLOCK_BYTES
    node.place.shares_backing = lambda: True
    for _ in range(3):
        node.tidy(is_backing_full=True)
    assert node.held == [1, 2]
    check_after_a_power_cut(node)


@pytest.mark.parametrize("shortfall", ["limit", "filesystem", "fleeting", None])
def test_saves_are_quick_only_if_they_sync_and_have_ample_room(shortfall):
    node = Node()
    node.cut()
    area = node.area
    area.bytes_max = ROOMY_BYTES if shortfall == "limit" else NO_LIMIT
    area._free_bytes = QUICK_BYTES if shortfall == "filesystem" else NO_LIMIT
    area._is_fleeting = shortfall == "fleeting"
    with mock.patch.object(Delta, "quick_append") as quick_append:
        assert area.quick_save() is (None if shortfall else quick_append.return_value)


def test_a_merge_leaves_the_reserve_free():
    node = stocked()
    node.delete(2)
    node.place.size_bytes += (BLOCKS - 4) * BLOCK_BYTES - node.place.free_bytes()
    node.settle()
    assert node.place.free_bytes() >= 0
    assert node.held == [1, 3, 4]


def test_a_merge_without_room_does_not_hold_up_one_that_frees_room():
    node = stocked()
    node.cut()
    node.fill(3 * BLOCKS, BLOCKS)
    node.delete(2, 5)
    node.place.size_bytes += BLOCK_BYTES - node.place.free_bytes()
    for _ in range(3):
        node.settle()
    assert (node.given_up, len(node.index.links)) == ([], 3)
    node.check_whole()


@pytest.mark.parametrize("run_short", FULL)
def test_background_work_costs_no_snapshot(run_short, monkeypatch):
    node = stocked()
    node.delete(1, 2)
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 0)
    run_short(node)
    node.settle()
    assert node.held == [3, 4]
    check_after_a_power_cut(node)


@pytest.mark.parametrize("room_bytes", [0, BLOCK_BYTES, BLOCK_BYTES + 512])
@pytest.mark.parametrize("run_short", [fill_up, reach_a_quota])
def test_a_cut_without_room_is_declined_and_changes_nothing(run_short, room_bytes):
    node = stocked(2)
    run_short(node)
    node.place.size_bytes += room_bytes
    before = node.index
    with pytest.raises(Declined) as caught:
        node.cut()
    assert (caught.value.errno, node.index) == (errno.ENOSPC, before)
    node.check_files()
    node.place.size_bytes = NO_LIMIT
    node.scribble(3)
    node.cut()
    check_after_a_power_cut(node)


@pytest.mark.parametrize("run_short", [reach_the_limit, *FULL])
@pytest.mark.parametrize("is_last", [False, True])
def test_a_fetch_without_room_is_declined_and_costs_no_snapshot(run_short, is_last):
    node = stocked(2)
    *first, last = node.receives(2)
    # With `is_last`, only the change map and the snapshot index are left to be stored.
    for job in (*first, replace(last, is_last=False)) if is_last else ():
        node.receive(job)
    run_short(node)
    with pytest.raises(Declined) as caught:
        node.receive(last if is_last else first[0])
    assert (caught.value.errno, node.held) == (errno.ENOSPC, [1, 2])
    node.check_files()
    check_after_a_power_cut(node)


@pytest.mark.parametrize("run_short", [reach_the_reserve, reach_a_quota])
def test_an_unfinished_fetch_goes_before_any_snapshot(run_short):
    node = stocked(2)
    *first, last = node.receives(2)
    for job in first:
        node.receive(job)
    run_short(node)
    node.fill(2 * BLOCKS)
    assert node.held == [1, 2]
    with pytest.raises(Declined):
        node.receive(last)


def test_the_limit_does_not_apply_during_a_rollback_and_does_afterwards():
    node = stocked()
    reach_the_limit(node)
    node.area.pinned_id = 1
    node.fill(4 * BLOCKS, 4)
    node.settle()
    assert node.held == [1, 2, 3, 4]
    node.area.pinned_id = 0
    node.settle()
    assert node.held == [2, 3, 4]


def test_the_target_of_a_rollback_goes_last():
    node = stocked(3)
    reach_the_reserve(node)
    node.area.pinned_id = 2
    node.fill(3 * BLOCKS, 5 * BLOCKS)
    assert [each for each, _damage in node.given_up] == [1, 3, 2]


@pytest.mark.parametrize(("is_shared", "held"), [(False, [1, 2, 3]), (True, [2, 3])])
def test_a_full_backing_gets_room_only_from_snapshots_on_its_filesystem(is_shared, held):
    node = stocked(3)
    reach_the_reserve(node)
    node.place.size_bytes -= BLOCK_BYTES
    node.place.shares_backing = lambda: is_shared
    for _ in range(3):
        node.tidy(is_backing_full=True)
    assert node.held == held


def test_a_reader_of_a_snapshot_that_goes_for_room_is_told_so():
    node = stocked(2)
    reach_the_reserve(node)
    oldest = node.area.view.deltas[node.index.chain(1)[0]]
    entries = oldest.page(0)[:1]
    node.fill(2 * BLOCKS)
    with pytest.raises(reading.Gone):
        oldest.read(entries)
