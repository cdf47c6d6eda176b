"""The lane compares a read with the tables that `DigestFile` has stored, and judges nothing."""

from __future__ import annotations

import errno
import random
from typing import Any

import pytest

from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import EXTENT_BYTES, EXTENT_SHIFT, Cover
from repl.core.model.io_limits import Allowance
from repl.core.model.lane import Decline, DigestGrant
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, StoreDigests
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET, DigestFile, stored_digests_of
from repl.lane.types import REASONS
from tests.lane.stepping import BLOCK, CLIENT, NOW_S, Lane, writes
from tests.sim.snapshots.memory_folder import MemoryPlace

MIB = EXTENT_BYTES
SECTOR = 512
DIGESTS_ID = 77
#: The last block is short.
SIZE = 3 * MIB + BLOCK + SECTOR
#: The extent without a table, which holds zeroes.
HOLE = 2 * MIB
#: A page of the maps has so few bits that a read crosses several.
PAGE_BYTES = 3
#: As in repl/lane/tables.h.
CACHED_TABLES = 4096
NOISE = random.Random(1).randbytes(SIZE)


class Replica:
    """A lone primary's lane, with a covered backing and its real digest file in memory."""

    def __init__(self, block_shift: int = 12, size_bytes: int = SIZE) -> None:
        self.data = bytearray(NOISE)
        self.data[HOLE : HOLE + MIB] = bytes(MIB)
        self.uncovered = Bitmap(size_bytes, block_shift, PAGE_BYTES)
        self.tabled = Bitmap(size_bytes, EXTENT_SHIFT, PAGE_BYTES)
        folder = MemoryPlace().create(0)
        self._digests = DigestFile(folder, "r0")
        self.serial = 0
        for offset in (0, MIB, 3 * MIB):
            self.store(offset, self.data[offset : offset + MIB])
        self.file = folder.files["r0"].data
        #: (offset, length) of the lane's reads of the file.
        self.table_reads: list[tuple[int, int]] = []
        self.lane = Lane(writes())
        self.lane.set_terms(size_bytes=size_bytes)
        self.begin_run()

    def store(self, offset: int, data: bytes | bytearray) -> None:
        """Give an extent a table that has only the digests of this data."""
        extent = offset >> EXTENT_SHIFT
        self.serial += 1
        nothing = Cover(DIGESTS_ID, extent * MIB, MIB, 0, (), 0)
        offer = DigestOffer(offset, len(data), b"", stored_digests_of(data))
        entries = [DigestEntry(offer, [(offset, len(data))])]
        self._digests.store(StoreDigests(0, DIGESTS_ID, self.serial, {extent: nothing}, entries))
        self.tabled.mark_block(extent)

    def begin_run(self, allowance: Allowance = Allowance(), **changes: Any) -> None:  # noqa: B008
        size_bytes = self.uncovered.size_bytes
        maps = (self.uncovered.view(), self.tabled.view())
        digests = DigestGrant(DIGESTS_ID, self.serial, size_bytes, *maps, True, False)
        grant = writes(size_bytes=size_bytes, allowance=allowance)
        self.lane.rules.begin(grant._replace(digests=digests._replace(**changes)))

    def begin_read(self, offset: int = 0, length: int = BLOCK) -> tuple[int, list[Any]]:
        """Return the slot, and the effects that read tables."""
        slot = self.lane.read(offset, length)
        return slot, [each for each in self.lane.rules.advance() if each[0] == "tables"]

    def end_data(self, slot: int, offset: int = 0, length: int = BLOCK) -> None:
        self.lane.rules.transfer_ended(slot, length, bytes(self.data[offset : offset + length]))

    def end_tables(self, effects: list[Any]) -> None:
        for _name, slot, offset, length in effects:
            self.table_reads.append((offset, length))
            self.lane.rules.tables_ended(slot, length, bytes(self.file[offset : offset + length]))

    def is_answered(self) -> bool:
        return "reply" in self.lane.round()

    def read(self, offset: int = 0, length: int = BLOCK) -> int | None:
        """Return the checked bytes of a read, or None if it is withdrawn."""
        before_bytes = self.lane.journal.checked_bytes
        slot, tables = self.begin_read(offset, length)
        self.end_data(slot, offset, length)
        self.end_tables(tables)
        if self.is_answered():
            return self.lane.journal.checked_bytes - before_bytes
        assert self.lane.take_leaving() == [slot]
        return None

    def write(self, offset: int, length: int = BLOCK) -> None:
        slot = self.lane.write(offset, length)
        self.lane.round()
        self.data[offset : offset + length] = b"x" * length
        self.lane.rules.transfer_ended(slot, length)
        assert self.is_answered()

    def flip(self, offset: int) -> None:
        self.data[offset] ^= 1


@pytest.fixture
def replica() -> Replica:
    return Replica()


#: (offset, length, the bytes in its whole blocks)
READS = {
    "a block": (5 * BLOCK, BLOCK, BLOCK),
    "an extent": (MIB, MIB, MIB),
    "two tables": (MIB - 100 * BLOCK, MIB, MIB),
    "a table and zeroes": (HOLE - BLOCK, 2 * BLOCK, 2 * BLOCK),
    "zeroes and a table": (HOLE + MIB - BLOCK, 2 * BLOCK, 2 * BLOCK),
    "partial ends": (SECTOR, 3 * BLOCK, 2 * BLOCK),
    "the short last block": (SIZE - SECTOR, SECTOR, SECTOR),
    "up to the end": (SIZE - MIB, MIB, MIB - BLOCK + SECTOR),
}


@pytest.mark.parametrize(("offset", "length", "whole_bytes"), READS.values(), ids=READS)
def test_the_whole_blocks_are_checked(
    replica: Replica, offset: int, length: int, whole_bytes: int
) -> None:
    assert replica.read(offset, length) == whole_bytes
    assert replica.lane.journal.read_bytes == length


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize(("offset", "length", "whole_bytes"), READS.values(), ids=READS)
def test_a_flipped_bit_withdraws_the_read(
    replica: Replica, offset: int, length: int, whole_bytes: int, is_last: bool
) -> None:
    first = offset + -offset % BLOCK
    replica.flip(first + whole_bytes - 1 if is_last else first)
    assert replica.read(offset, length) is None
    assert (replica.lane.journal.read_bytes, replica.lane.journal.checked_bytes) == (0, 0)


@pytest.mark.parametrize(("offset", "length"), [(0, SECTOR), (SECTOR, SECTOR), (SECTOR, BLOCK)])
def test_a_read_without_a_whole_block_needs_no_table(
    replica: Replica, offset: int, length: int
) -> None:
    assert (replica.read(offset, length), replica.table_reads) == (0, [])


def test_only_the_read_with_the_mismatch_leaves(replica: Replica) -> None:
    replica.read()
    replica.flip(0)
    bad, _ = replica.begin_read(0)
    good, _ = replica.begin_read(BLOCK)
    replica.end_data(bad, 0)
    replica.end_data(good, BLOCK)
    assert replica.lane.rules.answer() == [("reply", good)]
    assert REASONS[replica.lane.outcome.leaving] is Decline.DIGEST
    assert (replica.lane.declined, replica.lane.take_leaving()) == ([], [bad])


def test_each_run_counts_anew(replica: Replica) -> None:
    replica.read()
    replica.begin_run()
    assert (replica.lane.journal.read_bytes, replica.lane.journal.checked_bytes) == (0, 0)


def test_without_digests_in_the_grant_nothing_is_compared(replica: Replica) -> None:
    replica.flip(0)
    replica.lane.rules.begin(writes())
    assert (replica.read(), replica.lane.journal.read_bytes) == (0, BLOCK)


# What is covered.


@pytest.mark.parametrize("block", [0, 23, 24, 255])
def test_an_uncovered_block_is_left_out(replica: Replica, block: int) -> None:
    replica.uncovered.mark_block(block)
    replica.flip(block * BLOCK)
    assert replica.read(0, MIB) == MIB - BLOCK


def test_a_wide_bit_uncovers_all_of_its_blocks() -> None:
    replica = Replica(block_shift=16)
    replica.uncovered.mark_block(1)
    replica.flip(31 * BLOCK)
    assert replica.read(0, MIB) == MIB - 16 * BLOCK


def test_uncovered_blocks_need_no_table(replica: Replica) -> None:
    replica.uncovered.mark(MIB - BLOCK, BLOCK)
    assert replica.read(MIB - BLOCK, 2 * BLOCK) == BLOCK
    assert replica.table_reads == [(TABLES_OFFSET + TABLE_BYTES, TABLE_BYTES)]


@pytest.mark.parametrize("start", [0, HOLE])
def test_the_blocks_that_this_run_has_written_are_left_out(replica: Replica, start: int) -> None:
    replica.write(start + 2 * BLOCK - SECTOR, 2 * SECTOR)
    assert replica.read(start, 4 * BLOCK) == 2 * BLOCK


def test_a_later_write_excuses_no_mismatch(replica: Replica) -> None:
    replica.read()
    replica.flip(0)
    slot, _ = replica.begin_read()
    replica.end_data(slot)
    replica.lane.write()
    assert not replica.is_answered()


def test_a_block_that_its_table_lacks_is_left_out(replica: Replica) -> None:
    replica.store(BLOCK, replica.data[BLOCK : 2 * BLOCK])
    assert replica.read(0, 3 * BLOCK) == BLOCK


def test_space_that_the_maps_lack_is_left_out(replica: Replica) -> None:
    replica.begin_run(size_bytes=MIB)
    replica.flip(MIB)
    assert replica.read(MIB - BLOCK, 2 * BLOCK) == BLOCK


# Reading the tables.


def test_a_read_waits_for_its_table(replica: Replica) -> None:
    slot, tables = replica.begin_read()
    replica.end_data(slot)
    assert not replica.is_answered()
    replica.end_tables(tables)
    assert replica.is_answered()


def test_a_read_whose_table_comes_first_waits_for_its_data(replica: Replica) -> None:
    slot, tables = replica.begin_read()
    replica.end_tables(tables)
    assert [is_write for _serial, is_write in replica.lane.rules.running()] == [False]
    replica.end_data(slot)
    assert replica.is_answered()


def test_a_withdrawn_read_keeps_its_slot_until_its_table_has_arrived(replica: Replica) -> None:
    slot, tables = replica.begin_read()
    replica.lane.rules.take_stream(CLIENT)
    replica.end_data(slot)
    assert replica.lane.rules.used_slots() == 1
    replica.end_tables(tables)
    assert replica.lane.rules.used_slots() == 0


@pytest.mark.parametrize("result", [-errno.EIO, 0, TABLE_BYTES - 1])
def test_a_table_that_cannot_be_read_withdraws_the_read(replica: Replica, result: int) -> None:
    slot, _ = replica.begin_read()
    replica.end_data(slot)
    replica.lane.rules.tables_ended(slot, result, b"")
    assert (replica.is_answered(), replica.lane.take_leaving()) == (False, [slot])


def test_the_next_read_in_that_slot_is_served(replica: Replica) -> None:
    slot, _ = replica.begin_read()
    replica.end_data(slot)
    replica.lane.rules.tables_ended(slot, -errno.EIO, b"")
    replica.is_answered()
    replica.lane.take_leaving()
    assert replica.read(HOLE) == BLOCK


def test_without_the_file_a_read_that_needs_a_table_leaves_uncharged(replica: Replica) -> None:
    replica.begin_run(Allowance(requests_per_s=1, requests_paid_s=NOW_S), has_file=False)
    slot = replica.lane.read()
    assert (replica.lane.round(), replica.lane.take_leaving()) == ([], [slot])
    assert replica.lane.outcome.requests_paid_s == NOW_S


def test_without_the_file_zeroes_are_still_checked(replica: Replica) -> None:
    replica.begin_run(has_file=False)
    assert replica.read(HOLE) == BLOCK


@pytest.mark.parametrize("place", [0, 770, 803, TABLE_BYTES - 1])
def test_a_damaged_table_has_no_digest(replica: Replica, place: int) -> None:
    replica.file[TABLES_OFFSET + place] ^= 1
    assert replica.read(MIB - BLOCK, 2 * BLOCK) == BLOCK


def test_a_damaged_table_inherits_no_digest_from_the_cache(replica: Replica) -> None:
    replica.read()
    replica.file[TABLES_OFFSET] ^= 1
    replica.begin_run(serial=replica.serial + 1)
    assert replica.read() == 0


def test_the_table_of_another_extent_has_no_digest(replica: Replica) -> None:
    second = TABLES_OFFSET + TABLE_BYTES
    replica.file[second : second + TABLE_BYTES] = replica.file[TABLES_OFFSET:second]
    assert replica.read(MIB) == 0


@pytest.mark.parametrize("change", [{"is_storing": True}, {"serial": 99}])
def test_a_table_that_may_be_torn_withdraws_the_read(replica: Replica, change: Any) -> None:
    slot, tables = replica.begin_read()
    replica.begin_run(**change)
    replica.file[TABLES_OFFSET] ^= 1
    replica.end_data(slot)
    replica.end_tables(tables)
    assert (replica.is_answered(), replica.lane.take_leaving()) == (False, [slot])


def test_an_intact_table_counts_while_a_batch_is_stored(replica: Replica) -> None:
    replica.begin_run(is_storing=True)
    assert replica.read() == BLOCK


# The cache.


def test_a_table_is_read_once(replica: Replica) -> None:
    replica.read(0)
    replica.begin_run()
    assert (replica.read(BLOCK), len(replica.table_reads)) == (BLOCK, 1)


def test_a_new_batch_outdates_the_cache(replica: Replica) -> None:
    replica.read()
    replica.flip(0)
    replica.store(0, replica.data[:MIB])
    replica.begin_run()
    assert replica.read() == BLOCK


def test_a_table_whose_read_began_before_a_batch_is_outdated(replica: Replica) -> None:
    slot, tables = replica.begin_read()
    replica.begin_run(serial=replica.serial + 1)
    replica.end_data(slot)
    replica.end_tables(tables)
    assert replica.is_answered()
    replica.flip(BLOCK)
    replica.store(0, replica.data[:MIB])
    assert replica.read(BLOCK) == BLOCK


def test_a_new_file_outdates_the_cache(replica: Replica) -> None:
    replica.read()
    replica.begin_run(digests_id=DIGESTS_ID + 1)
    assert replica.read() == 0


def test_two_extents_with_one_place_in_the_cache_are_told_apart() -> None:
    far = CACHED_TABLES * MIB
    replica = Replica(size_bytes=far + MIB)
    replica.store(far, b"f" * BLOCK)
    replica.begin_run()
    replica.read()
    slot, tables = replica.begin_read(far)
    replica.lane.rules.transfer_ended(slot, BLOCK, b"f" * BLOCK)
    replica.end_tables(tables)
    assert (replica.is_answered(), replica.lane.journal.checked_bytes) == (True, 2 * BLOCK)


def test_an_idle_lane_gives_the_cache_back(replica: Replica) -> None:
    replica.read()
    assert replica.lane.rules.free_memory()
    assert (replica.read(), len(replica.table_reads)) == (BLOCK, 2)
