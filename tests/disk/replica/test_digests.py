"""The digest file finds damaged blocks, and its own damage accuses none."""

import errno
import os
import random

import pytest

from repl.core.model.coverage import EXTENT_BYTES, Coverage
from repl.core.model.record import Bitmaps
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, StoreDigests
from repl.disk.replica import digests
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET, in_state_dir, stored_digests_of
from repl.disk.replica.uncached import digest_of
from tests.disk.replica.power_loss_folder import PowerLossFolder

BLOCK, MIB = 4096, EXTENT_BYTES
#: The last block is short.
SIZE_BYTES = 2 * MIB + BLOCK + 512
DATA = random.Random(0).randbytes(SIZE_BYTES)
ID = 7


def store(file, coverage, offset, data, serial=1):
    """Store the digests of a range that begins on an extent, and cover it as the core does."""
    entries, extents = [], {}
    for at in range(0, len(data), MIB):
        start, part = offset + at, data[at : at + MIB]
        offer = DigestOffer(start, len(part), digest_of(part), stored_digests_of(part))
        entries.append(DigestEntry(offer, [(start, len(part))]))
        extents[start // MIB] = coverage.cover(start, min(MIB, coverage.tabled.size_bytes - start))
    file.store(StoreDigests(0, coverage.digests_id, serial, extents, entries))
    for extent in extents:
        coverage.on_tabled(extent)
    coverage.uncovered.clear(offset, len(data))


def flipped(data, *offsets):
    changed = bytearray(data)
    for offset in offsets:
        changed[offset] ^= 1
    return bytes(changed)


class Replica:
    """A digest file under `state_dir`, and what the core knows of it."""

    def __init__(self, state_dir):
        maps = Bitmaps.empty(SIZE_BYTES, ())
        self.coverage = Coverage(maps.uncovered, maps.tabled, 0)
        self.coverage.restart(ID, is_zeroes=False)
        self.file, self.path = in_state_dir(str(state_dir), "r0"), state_dir / "digests/r0"

    def store(self, offset=0, data=DATA, serial=1):
        store(self.file, self.coverage, offset, data, serial)

    def reopen(self, state_dir, digests_id=ID, serial=1):
        self.file = in_state_dir(str(state_dir), "r0")
        return self.file.open(digests_id, serial)

    def expected(self, offset=0, length=SIZE_BYTES):
        return self.file.expected(self.coverage.cover(offset, length))

    def damaged(self, data, offset=0, length=SIZE_BYTES):
        return self.expected(offset, length).damaged(data[offset : offset + length])


@pytest.fixture
def replica(tmp_path):
    return Replica(tmp_path)


@pytest.mark.parametrize(
    ("flips", "offset", "length", "damaged"),
    [
        ((), 0, SIZE_BYTES, []),
        ((0, MIB - 1, MIB), 0, SIZE_BYTES, [(0, BLOCK), (MIB - BLOCK, 2 * BLOCK)]),
        ((SIZE_BYTES - 1,), 0, SIZE_BYTES, [(SIZE_BYTES - 512, 512)]),
        ((0,), MIB, MIB, []),
        ((MIB + BLOCK,), MIB, MIB, [(MIB + BLOCK, BLOCK)]),
        ((0, MIB), MIB - BLOCK, 3 * BLOCK, [(MIB, BLOCK)]),
    ],
)
def test_reopened_file_finds_the_changed_blocks(replica, tmp_path, flips, offset, length, damaged):
    replica.store()
    assert replica.reopen(tmp_path)
    assert replica.damaged(flipped(DATA, *flips), offset, length) == damaged


def test_changed_block_has_no_digest_until_it_is_stored_again(replica):
    replica.store()
    replica.coverage.on_change(100, 1)
    new = flipped(DATA, 100)
    assert replica.damaged(new) == []
    replica.store(0, new[:BLOCK], serial=2)
    assert replica.damaged(new) == []
    assert replica.damaged(DATA, 0, MIB) == [(0, BLOCK)], "the digest of the whole is stale"
    assert replica.damaged(flipped(new, BLOCK)) == [(BLOCK, BLOCK)]


def test_covered_block_without_a_table_must_be_zeroes(replica):
    replica.coverage.uncovered.clear(0, SIZE_BYTES)
    assert replica.damaged(flipped(bytes(SIZE_BYTES), MIB)) == [(MIB, BLOCK)]


@pytest.mark.parametrize("offset", [0, BLOCK, MIB + 3 * BLOCK])
def test_only_the_stored_content_of_a_range_is_confirmed(replica, offset):
    replica.store()
    cover = replica.coverage.cover(offset, 2 * BLOCK)
    data = DATA[offset : offset + 2 * BLOCK]
    assert replica.file.confirms(cover, data)
    for wrong in (flipped(data, 0), flipped(data, BLOCK), data[:BLOCK], b""):
        assert not replica.file.confirms(cover, wrong)


def test_only_zeroes_are_confirmed_without_a_table(replica):
    replica.coverage.uncovered.clear(0, SIZE_BYTES)
    cover = replica.coverage.cover(MIB, BLOCK)
    assert replica.file.confirms(cover, bytes(BLOCK))
    assert not replica.file.confirms(cover, flipped(bytes(BLOCK), 9))


SECOND, THIRD = TABLES_OFFSET + TABLE_BYTES, TABLES_OFFSET + 2 * TABLE_BYTES
SPOILT_TABLES = {
    "a digest": lambda raw: flipped(raw, SECOND),
    "the mask": lambda raw: flipped(raw, THIRD - 20),
    "the checksum": lambda raw: flipped(raw, THIRD - 1),
    "torn": lambda raw: raw[:5120] + bytes(512) + raw[5632:],
    "cut short": lambda raw: raw[: THIRD - 1],
    "misplaced": lambda raw: raw[:SECOND] + raw[TABLES_OFFSET:SECOND] + raw[THIRD:],
}


@pytest.mark.parametrize("how", SPOILT_TABLES)
def test_damaged_table_costs_only_its_own_digests(replica, tmp_path, how):
    replica.store()
    replica.path.write_bytes(SPOILT_TABLES[how](replica.path.read_bytes()))
    assert replica.reopen(tmp_path)
    assert replica.expected(MIB, MIB).valid == 0
    assert replica.damaged(flipped(DATA, 0)) == [(0, BLOCK)]


@pytest.mark.parametrize(
    ("digests_id", "serial", "spoil"),
    [
        pytest.param(ID, 2, lambda path: None, id="rolled back"),
        pytest.param(ID + 1, 1, lambda path: None, id="another id"),
        pytest.param(ID, 1, os.unlink, id="missing"),
        pytest.param(ID, 1, lambda path: os.truncate(path, 0), id="empty"),
        pytest.param(ID, 1, lambda p: p.write_bytes(flipped(p.read_bytes(), 25)), id="header"),
    ],
)
def test_doubtful_file_is_removed_and_accuses_nothing(replica, tmp_path, digests_id, serial, spoil):
    replica.store()
    spoil(replica.path)
    assert not replica.reopen(tmp_path, digests_id, serial)
    assert not replica.path.exists() and replica.expected().valid == 0


def test_nothing_is_stored_in_a_nearly_full_state_dir(replica, monkeypatch):
    monkeypatch.setattr(digests, "FREE_BYTES_MIN", 1 << 62)
    with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
        replica.store()
    assert not replica.path.exists()


def test_digests_take_under_a_thousandth_of_the_data(replica):
    replica.store(0, DATA[: 2 * MIB])
    assert replica.path.stat().st_size - TABLES_OFFSET < 2 * MIB / 1000


def test_stored_digests_outlive_a_power_loss(tmp_path, monkeypatch):
    (root := tmp_path / "state").mkdir()
    replica, folder = Replica(root), PowerLossFolder(root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        replica.store()
    for left in folder.cuts_at_the_end(tmp_path / "cuts"):
        assert replica.reopen(left)
        assert replica.expected().valid.bit_count() == 514 and not replica.damaged(DATA)
