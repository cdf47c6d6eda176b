"""Damage to an area gives an error or costs snapshots. It never gives wrong bytes."""

import contextlib
import copy
import errno
import itertools
from functools import partial
from unittest.mock import Mock

import pytest

from repl.core.model import snapshot_index
from repl.disk.delta import delta
from repl.disk.delta.format import (
    BLOCK_BYTES,
    NOTICE_BLOCKS,
    NOTICED_BLOCKS_MAX,
    NOTICES_BYTES,
    SECTOR_BYTES,
    Damaged,
    Layout,
)
from repl.disk.replica.snapshots import reading, records
from repl.disk.replica.snapshots.area import read_blocks
from tests.disk.replica.snapshots.model import (
    AREA_ID,
    NO_LIMIT,
    RUNS,
    SIZE_BYTES,
    Content,
    Node,
    node_with,
)

LOG_OFFSET = Layout(SIZE_BYTES).log_offset


def sample():
    """Return a node with a merge ahead, and a live log that is indexed in part."""
    node = Node()
    for first in RUNS[:3]:
        node.cut()
        node.fill(first + 2, 2)
    node.settle()
    node.fill(1)
    node.fill(RUNS[3] + 2)
    node.delete(2)
    node.fill(0)
    return node


def flip(data, at):
    data[at] ^= 1 << at % 8


def truncate(data, at):
    del data[at:]


def blank(data, at):
    start = at - at % SECTOR_BYTES
    data[start : start + SECTOR_BYTES] = bytes(len(data[start : start + SECTOR_BYTES]))


def count_harm(node):
    """Read everything. Return how many snapshots and change maps are lost or give an error."""
    harm = len(node.given_up) + node.check_changes()
    for snapshot_id in node.held:
        try:
            node.check_snapshot(snapshot_id)
        except Damaged:
            harm += 1
    assert set(node.held) == node.counted, "a snapshot was lost without a report"
    return harm


def use(node, *, reopens):
    """Go on with a damaged area. Return whether the damage was noticed."""
    try:
        if reopens:
            node.reopen()
        harm = count_harm(node)
        node.fill(2, 2)
        node.settle()
        node.reopen()
        return bool(harm + count_harm(node))
    except Damaged:
        return True  # the core gives the area up


def places(size_bytes, stride):
    """Return an offset near the start of each sector, where fields are, and 40 evenly spread."""
    sectors = range(0, size_bytes, SECTOR_BYTES)
    starts = [at + number % 48 for number, at in enumerate(sectors)]
    spread = [number * (size_bytes - 1) // 39 for number in range(40)]
    return [at for at in sorted({*starts, *spread})[::stride] if at < size_bytes]


@pytest.mark.parametrize("stride", [17, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("reopens", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize("harm", [flip, truncate, blank])
def test_damage_anywhere_gives_no_wrong_bytes(harm, reopens, stride):
    for name, file in sample().files.items():
        noticed = 0
        for at in places(len(file.data), stride):
            node = sample()
            node.record()
            harm(node.files[name].data, at)
            noticed += use(node, reopens=reopens)
        assert noticed or (name == records.INDEX_NAME and not reopens), name


@pytest.mark.parametrize(
    ("blocks", "offsets"),
    [
        pytest.param(1, [*range(49), 511, 512, 4607], id="one sector of header"),
        pytest.param(31, [0, 4, 5, 6, 511, 512, 520, 1023, 1024], id="two sectors"),
    ],
)
def test_a_flipped_bit_in_the_last_save_before_a_crash_is_noticed(blocks, offsets):
    """No later batch and no volume record tells that this batch was durable."""
    for at in offsets:
        node = Node()
        node.cut()
        node.fill(0, blocks)
        flip(node.files[records.delta_name(node.index.live.number)].data, LOG_OFFSET + at)
        node.reopen()
        assert node.held == [], at


@pytest.mark.parametrize("at", [SECTOR_BYTES, SECTOR_BYTES + BLOCK_BYTES - 1])
def test_a_truncation_in_the_data_of_the_last_save_before_a_crash_is_noticed(at):
    node = Node()
    node.cut()
    node.fill(0)
    truncate(node.files[records.delta_name(node.index.live.number)].data, LOG_OFFSET + at)
    node.reopen()
    assert node.held == []


def blank_the_rest(data, at):
    data[at:] = bytes(len(data) - at)


@pytest.mark.parametrize("harm", [blank, truncate, blank_the_rest])
@pytest.mark.parametrize("saves", [[1], [1, 1, 1], [70, 1], [1, 70], [NOTICED_BLOCKS_MAX + 1]])
def test_the_loss_of_the_last_saves_at_a_crash_is_noticed(harm, saves):
    """The volume record has heard of none of these saves, and no intact header is left of them."""
    size_bytes = (sum(saves) + 1) * BLOCK_BYTES
    for kept in range(len(saves)):
        node, starts = Node(content=Content(size_bytes, {})), []
        node.cut()
        for number, count in enumerate(saves):
            starts.append(Layout(size_bytes).log_offset + node.area.holdings().length)
            node.fill(sum(saves[:number]), count)
        for start in reversed(starts[kept:]):
            harm(live_file(node).data, start)
        node.reopen()
        assert node.held == [] and [bool(damage) for _id, damage in node.given_up] == [True]


def live_file(node):
    return node.files[records.delta_name(node.index.live.number)]


def crash_in_a_save(node, first, count, *, keeps):
    """Save blocks that then do not change. Of that save, keep only the "notice" or the "batch"."""
    before, data = bytes(live_file(node).data), live_file(node).data
    node.area.save([(first, read_blocks(node.backing, first * BLOCK_BYTES, count * BLOCK_BYTES))])
    if keeps == "notice":
        del data[len(before) :]
    else:
        data[:NOTICES_BYTES] = before[:NOTICES_BYTES]
    node.reopen()


def test_the_notice_of_a_torn_save_costs_nothing_then_or_later():
    node = Node()
    node.cut()
    crash_in_a_save(node, 0, 2 * NOTICE_BLOCKS, keeps="notice")
    node.check()
    node.fill(RUNS[1])  # the second sector of the notice stays, and names this block
    node.reopen()
    node.check()


@pytest.mark.parametrize("count", [1, 2 * NOTICE_BLOCKS])
def test_the_notice_of_a_torn_save_costs_nothing_after_a_heal(count):
    node = Node()
    node.cut()
    last = (count - 1) * BLOCK_BYTES
    good = node.backing.read(last, BLOCK_BYTES)
    node.backing.write(last, b"rot")
    crash_in_a_save(node, 0, count, keeps="notice")
    node.backing.write(last, good)
    node.reopen()
    node.check()


def supply_damaged_blocks(node, count=1):
    """Damage the backing's first blocks, and offer the area their good content."""
    good = node.backing.read(0, count * BLOCK_BYTES)
    node.backing.write(0, b"x" * len(good))
    node.area.save_if_room([(0, good)])


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("seed", range(12))
def test_a_power_loss_in_the_save_of_supplied_blocks_costs_no_snapshot(seed, count, monkeypatch):
    monkeypatch.setattr(delta, "BATCH_BLOCKS_MAX", 35)
    for steps in itertools.count():
        node = Node(100 * seed + steps)
        node.cut()
        is_stopped = node.place.is_stopped_in(partial(supply_damaged_blocks, node, count), steps)
        node.place.lose_power(node.dice)
        node.reopen()
        assert node.held == [1]
        if not is_stopped:
            node.check_whole()
            return


def test_the_loss_of_a_supplied_block_is_noticed():
    node = Node()
    node.cut()
    supply_damaged_blocks(node)
    truncate(live_file(node).data, LOG_OFFSET)
    node.reopen()
    assert node.held == []


def test_no_snapshot_makes_room_for_a_supplied_block():
    node = Node()
    node.cut()
    node.area.bytes_max = node.area.holdings().used_bytes
    supply_damaged_blocks(node)
    assert node.held == [1] and not node.area.holdings().length


def supply_without_room(node):
    node.area.bytes_max = node.area.holdings().used_bytes
    supply_damaged_blocks(node)
    node.area.bytes_max = NO_LIMIT


def save_the_first_block_as_damaged(node):
    """Save it with the digest of its content in the newest snapshot."""
    right = node.contents[node.held[-1]].read(0, BLOCK_BYTES)
    checker = Mock(damaged=lambda offset, data: [] if data == right else [(offset, len(data))])
    checker.refutes = checker.damaged
    node.area.save([(0, node.backing.read(0, BLOCK_BYTES))], checker)


@pytest.mark.parametrize("change", ["cut", "merge"])
def test_a_supplied_block_outlasts_the_live_delta(change):
    node = Node()
    node.cut()
    node.cut()
    supply_without_room(node)
    if change == "cut":
        node.contents[node.cut()] = node.contents[1]
    else:
        node.delete(2)
        node.settle()
    save_the_first_block_as_damaged(node)
    for snapshot_id in node.held:
        node.check_snapshot(snapshot_id)


def test_no_snapshot_gets_a_supplied_block_that_was_withdrawn():
    node = Node()
    snapshot_id = node.cut()
    supply_without_room(node)
    node.area.forget_supplied([0])
    save_the_first_block_as_damaged(node)
    with pytest.raises(Damaged):
        node.check_snapshot(snapshot_id)


def test_no_later_snapshot_gets_a_supplied_block_that_was_overwritten():
    node = Node()
    node.cut()
    supply_without_room(node)
    node.backing.write(0, node.contents[1].read(0, BLOCK_BYTES))
    node.fill(0)
    later = node.cut()
    node.backing.write(0, b"rot")
    save_the_first_block_as_damaged(node)
    with pytest.raises(Damaged):
        node.check_snapshot(later)


def test_no_later_snapshot_gets_a_supplied_block_that_a_repair_has_outdated():
    node = Node()
    node.cut()
    supply_without_room(node)
    later = node.cut()  # a repair has accepted the damage, which takes no save
    node.backing.write(0, b"rot")
    save_the_first_block_as_damaged(node)
    with pytest.raises(Damaged):
        node.check_snapshot(later)


@pytest.mark.parametrize("seed", range(8))
def test_the_loss_of_a_save_that_a_crash_has_kept_without_its_notice_is_noticed(seed):
    node = Node(seed)
    node.cut()
    crash_in_a_save(node, 0, 1, keeps="batch")
    node.fill(0)
    node.place.lose_power(node.dice)
    truncate(live_file(node).data, LOG_OFFSET)
    node.reopen()
    assert node.held == []


@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_missing_delta_costs_its_snapshot_and_the_older_ones(lost):
    node = node_with(3)
    del node.files[records.delta_name(node.index.chain(lost)[0])]
    node.reopen()
    assert [each for each, damage in node.given_up if damage] == list(range(1, lost + 1))
    assert node.held == list(range(lost + 1, 4))
    node.check(range(1, lost + 1))


def test_a_delta_under_the_name_of_another_is_not_accepted():
    node = node_with(3)
    oldest, middle = (records.delta_name(number) for number in node.index.chain(1)[:2])
    node.files[oldest] = node.files[middle]
    node.reopen()
    assert node.held == [2, 3]


def test_a_change_map_under_the_name_of_another_is_not_accepted():
    node = node_with(3)
    node.files[records.changes_name(1)] = node.files[records.changes_name(2)]
    assert reading.changes(node.area, 1, 3) is None
    assert reading.changes(node.area, 2, 3) is not None


def forget_a_bookmark_while_reads_fail(monkeypatch):
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 0)
    node = Node()
    for _ in range(3):
        node.cut()
    node.delete(2)
    node.place.failing.add("read")
    node.settle()
    node.place.failing.clear()
    return node


def test_a_passing_read_error_costs_no_change_map(monkeypatch):
    node = forget_a_bookmark_while_reads_fail(monkeypatch)
    assert reading.changes(node.area, 1, 3) is not None


def test_a_bookmark_that_a_read_error_has_kept_is_forgotten_after_the_next_cut(monkeypatch):
    node = forget_a_bookmark_while_reads_fail(monkeypatch)
    node.cut()
    node.settle()
    assert [each.snapshot.id for each in node.index.bookmarks] == [1, 3, 4]


@pytest.mark.parametrize("since", [Node.cut, lambda node: node.fill(4)], ids=["cut", "save"])
def test_an_older_copy_of_the_area_is_not_accepted(since):
    node = node_with(1)
    older = {name: copy.copy(file.data) for name, file in node.files.items()}
    since(node)
    node.record()
    for name, data in older.items():
        node.files[name].data = data
    with contextlib.suppress(Damaged):
        node.reopen()
    assert node.held == []


def test_metadata_from_before_two_cuts_is_not_accepted():
    node = node_with(1)
    recorded = node.recorded
    node.cut()
    node.cut()
    node.recorded = recorded
    with pytest.raises(Damaged):
        node.reopen()


def test_an_index_of_another_area_is_not_accepted():
    node = node_with(1)
    records.write_index(node.area.folder, AREA_ID + 1, node.index)
    with pytest.raises(Damaged):
        node.reopen()


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_a_save_on_a_failing_disk_does_not_end_well(operation):
    node = node_with(2)
    node.place.failing = {operation}
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
        node.fill(4)
