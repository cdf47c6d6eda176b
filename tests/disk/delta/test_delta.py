"""One delta: what it stores, what that costs, and what a crash or a full disk leaves of it."""

import errno
import itertools
import random
import tracemalloc
from functools import partial

import pytest

from nbdserver.linux.shortage import SyncFailed
from repl.disk.delta import delta as deltas
from repl.disk.delta.delta import Delta
from repl.disk.delta.files import DiskFolder
from repl.disk.delta.format import (
    ABSENT,
    BATCH_BLOCKS_MAX,
    BLOCK_BYTES,
    NOTICED_BLOCKS_MAX,
    PAGE_BLOCKS,
    PAGE_BYTES,
    SECTOR_BYTES,
    ZERO_BLOCK,
    Damaged,
    Layout,
)
from tests.sim.snapshots.memory_folder import MemoryPlace

SALT = 0xFEDCBA9876543210
SIZE_BYTES = 5 * PAGE_BLOCKS * BLOCK_BYTES + 512
LAST_BLOCK = 5 * PAGE_BLOCKS
LAYOUT = Layout(SIZE_BYTES)


def data_of(block, version=1):
    """Every fifth block is zeroes."""
    return ZERO_BLOCK if block % 5 == 4 else (block << 8 | version).to_bytes(8) * (BLOCK_BYTES // 8)


def save(delta, blocks, version=1, allocates=False):
    pieces = [(block, data_of(block, version)) for block in blocks]
    delta.append(delta.lacking(pieces), allocates=allocates)


def content(delta):
    found, page_no = {}, delta.next_page(0)
    while page_no is not None:
        numbered = enumerate(delta.page(page_no), page_no * PAGE_BLOCKS)
        entries = {block: entry for block, entry in numbered if entry != ABSENT}
        found |= zip(entries, map(bytes, delta.read(list(entries.values()))), strict=True)
        page_no = delta.next_page(page_no + 1)
    return found


def blocks_in(delta):
    """Return the blocks that the delta has, after a check of their data."""
    found = content(delta)
    assert [block for block, data in found.items() if data != data_of(block)] == []
    return set(found)


class Stored:
    """A delta in memory."""

    def __init__(self):
        self.place = MemoryPlace()
        folder = self.place.create(1)
        self.file = folder.create("delta")
        folder.sync()
        self.delta = Delta.create(self.file, SALT, SIZE_BYTES)

    def reopen(self, length_min=0):
        """The backing is as if no write had followed a save."""
        self.delta = Delta.open(self.file, SALT, SIZE_BYTES, length_min, data_of)
        return self.delta

    def after_power_cut(self, seed):
        self.place.lose_power(random.Random(seed))
        return self.reopen()

    def run_short(self, room_bytes):
        self.place.size_bytes = len(self.file.data) + room_bytes
        self.place.writes_partly = True


@pytest.mark.parametrize("has_checkpoint", [False, True])
@pytest.mark.parametrize(
    "blocks",
    [[], [0], [4], [LAST_BLOCK, 0, PAGE_BLOCKS], range(30), range(31), range(BATCH_BLOCKS_MAX + 1)],
    ids=["none", "one", "zeroes", "scattered", "full sector", "two sectors", "two batches"],
)
def test_saved_blocks_read_back_before_and_after_a_power_cut(blocks, has_checkpoint):
    stored = Stored()
    save(stored.delta, blocks)
    if has_checkpoint:
        stored.delta.checkpoint()
    assert blocks_in(stored.delta) == set(blocks)
    assert blocks_in(stored.after_power_cut(0)) == set(blocks)


def test_a_block_keeps_its_first_content_and_one_beyond_the_size_is_ignored():
    delta = Stored().delta
    save(delta, [1])
    pieces = [(1, data_of(1, 2) + data_of(2)), (2, data_of(2, 2)), (LAST_BLOCK + 1, data_of(0))]
    delta.append(delta.lacking(pieces))
    assert blocks_in(delta) == {1, 2}


def test_a_save_and_its_notice_take_one_sync_and_zeroes_take_no_data():
    stored, operations = Stored(), []
    stored.place.do = operations.append
    save(stored.delta, [0, 4, 9, 1000])
    assert operations == ["write", "write", "sync"]
    assert stored.delta.length == SECTOR_BYTES + 2 * BLOCK_BYTES


@pytest.mark.parametrize("page_no", [0, 7, 8, 8 * PAGE_BYTES - 1, 8 * PAGE_BYTES, 500_000])
def test_a_page_is_found_anywhere_in_a_large_volume(tmp_path, page_no):
    file = DiskFolder(str(tmp_path)).create("delta")
    file.sync = lambda: None
    delta = Delta.create(file, SALT, 1 << 40)
    save(delta, [page_no * PAGE_BLOCKS + 1])
    delta.checkpoint()
    delta = Delta.open(file, SALT, 1 << 40, delta.length)
    starts = (0, max(0, page_no - 1), page_no, page_no + 1)
    assert [delta.next_page(start) for start in starts] == [page_no, page_no, page_no, None]
    assert blocks_in(delta) == {page_no * PAGE_BLOCKS + 1}
    assert (tmp_path / "delta").stat().st_blocks * 512 < 1 << 20


def test_small_saves_share_one_allocation_until_a_checkpoint_gives_its_rest_back():
    stored, sizes = Stored(), set()
    for block in range(20):
        save(stored.delta, [block], allocates=True)
        sizes.add(len(stored.file.data))
    assert sizes == {LAYOUT.log_offset + deltas.AHEAD_BYTES}
    stored.delta.checkpoint()
    assert len(stored.file.data) == LAYOUT.log_offset + stored.delta.length
    assert blocks_in(stored.after_power_cut(0)) == set(range(20))


def test_the_page_in_which_the_log_ends_stays_in_the_cache():
    stored, ends = Stored(), []
    stored.file.forget_cached = lambda offset, length: ends.append(offset + length)
    count = deltas.CACHED_BYTES // BLOCK_BYTES
    stored.delta.append(stored.delta.lacking([(0, b"x" * count * BLOCK_BYTES)]))
    size_bytes = len(stored.file.data)
    assert ends == [size_bytes - size_bytes % PAGE_BYTES] != [size_bytes]


def test_a_filesystem_too_full_to_take_the_rest_back_costs_no_block():
    def refuse(_size_bytes):
        raise OSError(errno.ENOSPC, "No space left on device")

    stored = Stored()
    save(stored.delta, [0], allocates=True)
    stored.file.truncate = refuse  # as on btrfs or ZFS
    with pytest.raises(OSError, match="No space") as caught:
        stored.delta.checkpoint()
    assert not isinstance(caught.value, SyncFailed)
    save(stored.delta, [1])
    stored.delta.checkpoint()
    del stored.file.truncate
    assert blocks_in(stored.after_power_cut(0)) == {0, 1}


@pytest.mark.parametrize("allocates", [False, True])
def test_a_power_cut_at_any_step_keeps_each_block_whose_save_has_ended(allocates):
    def work(stored, saved):
        for blocks in ([5], [0, 4], [6], range(100, 140), [1, PAGE_BLOCKS], [2, LAST_BLOCK]):
            save(stored.delta, blocks, allocates=allocates)
            saved.update(blocks)
            if len(blocks) == 2:
                stored.delta.checkpoint()

    for steps in itertools.count():
        for seed in range(6):
            stored, saved = Stored(), set()
            is_stopped = stored.place.is_stopped_in(lambda: work(stored, saved), steps)  # noqa: B023
            assert blocks_in(stored.after_power_cut(100 * steps + seed)) >= saved
        if not is_stopped:
            return


@pytest.mark.parametrize("read_backing", [data_of, None], ids=["on the backing", "on a delta"])
def test_what_a_killed_process_appended_is_durable_before_it_is_believed(read_backing):
    for seed in range(10):
        stored = Stored()
        assert stored.place.is_stopped_in(lambda: save(stored.delta, [1, 2]), 1)  # noqa: B023
        assert blocks_in(Delta.open(stored.file, SALT, SIZE_BYTES, 0, read_backing)) == {1, 2}
        assert blocks_in(stored.after_power_cut(seed)) == {1, 2}


def fail_for_space(stored):
    stored.run_short(4 * BLOCK_BYTES)
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
        save(stored.delta, range(100, 200))
    stored.run_short(1 << 30)


def tear_the_data(stored):
    notices = stored.file.data[: LAYOUT.notices_bytes]
    save(stored.delta, range(100, 200))
    stored.file.data[-SECTOR_BYTES:] = bytes(SECTOR_BYTES)
    stored.file.data[: LAYOUT.notices_bytes] = notices  # erasing the new ones would sync too
    stored.reopen()


@pytest.mark.parametrize("abandon", [fail_for_space, tear_the_data])
def test_an_abandoned_batch_never_mixes_with_a_torn_one_in_its_place(abandon):
    for seed in range(20):
        stored = Stored()
        save(stored.delta, [0])
        abandon(stored)
        assert blocks_in(stored.delta) == {0}
        assert stored.place.is_stopped_in(lambda: save(stored.delta, range(300, 340)), 1)  # noqa: B023
        assert blocks_in(stored.after_power_cut(seed)) in ({0}, {0, *range(300, 340)})


def test_a_failed_sync_is_told_from_a_lack_of_space():
    stored = Stored()

    def sync():
        raise OSError(errno.ENOSPC, "no space")

    stored.file.sync = sync
    with pytest.raises(SyncFailed):
        save(stored.delta, [0])
    assert blocks_in(stored.delta) == set()


def test_a_file_that_entries_cannot_address_counts_as_full(monkeypatch):
    monkeypatch.setattr(deltas, "FILE_BYTES_MAX", LAYOUT.log_offset + 2 * BLOCK_BYTES)
    delta = Stored().delta
    save(delta, [0])
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
        save(delta, [1])
    assert blocks_in(delta) == {0}


@pytest.mark.parametrize("slot", [0, 1])
def test_one_damaged_checkpoint_costs_nothing(slot):
    stored = Stored()
    for block in (0, PAGE_BLOCKS, 1):
        save(stored.delta, [block])
        stored.delta.checkpoint()
    stored.file.data[slot * LAYOUT.slot_bytes + 40] ^= 1
    assert blocks_in(stored.reopen(stored.delta.length)) == {0, 1, PAGE_BLOCKS}


def test_a_lost_header_is_noticed_by_the_batch_behind_it():
    stored = Stored()
    save(stored.delta, [0])
    save(stored.delta, [1])
    stored.file.data[LAYOUT.log_offset : LAYOUT.log_offset + SECTOR_BYTES] = bytes(SECTOR_BYTES)
    with pytest.raises(Damaged):
        stored.reopen()


def test_a_sector_of_the_index_in_the_wrong_place_is_noticed():
    stored = Stored()
    save(stored.delta, [0, PAGE_BLOCKS])
    stored.delta.checkpoint()
    data, at = stored.file.data, LAYOUT.index_offset
    data[at : at + SECTOR_BYTES] = data[at + PAGE_BYTES : at + PAGE_BYTES + SECTOR_BYTES]
    with pytest.raises(Damaged):
        stored.delta.page(0)


def test_a_damaged_block_is_still_damaged_in_the_delta_that_takes_it_over():
    base, child = Stored(), Stored().delta
    save(base.delta, [0, 1])
    base.file.data[-1] ^= 1
    child.append(child.lacking_of(base.delta, 0)[0])
    assert child.read(child.page(0)[:1]) == [data_of(0)]
    with pytest.raises(Damaged):
        child.read(child.page(0)[1:2])


@pytest.mark.parametrize(
    ("limit", "value", "stride"),
    [("CHANGED_PAGES_MAX", 8, PAGE_BLOCKS), ("UNINDEXED_BYTES_MAX", 16 * BLOCK_BYTES, 50)],
)
def test_memory_does_not_grow_with_the_amount_saved(tmp_path, monkeypatch, limit, value, stride):
    monkeypatch.setattr(deltas, limit, value)

    def peak_bytes(count):
        """Of saving, and of opening the file after a crash."""
        file = DiskFolder(str(tmp_path)).create("delta")
        file.sync = lambda: None
        tracemalloc.start()
        try:
            delta = Delta.create(file, SALT, 1 << 32)
            for number in range(count):
                save(delta, [number * stride])
            Delta.open(file, SALT, 1 << 32, delta.length)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(400) < 1.5 * peak_bytes(40)


@pytest.mark.parametrize("seed", range(4))
def test_a_power_cut_in_a_save_beyond_the_notices_costs_no_earlier_block(seed):
    blocks = range(1, NOTICED_BLOCKS_MAX + 2)
    for steps in itertools.count(2):
        stored = Stored()
        save(stored.delta, [0])
        is_stopped = stored.place.is_stopped_in(partial(save, stored.delta, blocks), steps)
        assert blocks_in(stored.after_power_cut(seed)) >= {0, *(() if is_stopped else blocks)}
        if not is_stopped:
            return
