"""The set of blocks that are known not to be the data."""

import random
from dataclasses import replace

import pytest

from repl.core.model import retirement
from repl.core.model.condemned import RANGES_MAX, Condemned, spans_within
from repl.core.model.coverage import Coverage
from repl.core.model.differences import BLOCK_BYTES, Difference, blocks_of, revise
from repl.core.model.record import Bitmaps, VolumeRecord

SIZE_BYTES = 1 << 30


def blocks_in(condemned: Condemned) -> set[int]:
    return {at // BLOCK_BYTES for at in blocks_of(condemned.within(0, SIZE_BYTES))}


def condemn(*spans: tuple[int, int]) -> Condemned:
    condemned = Condemned(())
    condemned.add([(first * BLOCK_BYTES, count * BLOCK_BYTES) for first, count in spans])
    return condemned


def test_a_change_releases_only_its_whole_blocks() -> None:
    condemned = condemn((0, 3))
    condemned.release(512, 2 * BLOCK_BYTES, SIZE_BYTES)
    assert blocks_in(condemned) == {0, 2}


def test_a_change_waits_until_its_release_is_stored() -> None:
    condemned = condemn((0, 1))
    condemned.release(0, BLOCK_BYTES, SIZE_BYTES)
    assert condemned.holds_back(0, BLOCK_BYTES)
    condemned.on_stored()
    assert not condemned.holds_back(0, BLOCK_BYTES)


def test_the_record_keeps_a_block_until_its_change_is_durable() -> None:
    condemned = condemn((0, 1))
    condemned.release_for_change(0, BLOCK_BYTES, SIZE_BYTES)
    assert condemned.recorded
    condemned.record_release(0, BLOCK_BYTES)
    assert not condemned.recorded


def test_a_change_to_a_part_of_a_block_that_stays_condemned_does_not_wait() -> None:
    condemned = condemn((0, 1))
    condemned.release_for_change(512, 512, SIZE_BYTES)
    condemned.record_release(512, 512)
    assert not condemned.holds_back(512, 512)
    assert blocks_in(condemned) == {0}


def test_a_write_to_a_part_of_an_accepted_block_waits_until_its_release_is_stored() -> None:
    condemned = condemn((0, 1))
    condemned.release(0, BLOCK_BYTES, SIZE_BYTES)
    assert condemned.holds_back(512, 512)


def test_the_set_holds_the_ranges_of_a_disk_with_much_scattered_damage() -> None:
    assert len(blocks_in(condemn(*[(2 * each, 1) for each in range(900)]))) == 900


def test_a_full_set_condemns_no_block_between_its_ranges() -> None:
    condemned = condemn(*[(2 * each, 1) for each in range(RANGES_MAX + 1)])
    assert blocks_in(condemned) == set(range(0, 2 * RANGES_MAX, 2))


def test_a_full_set_releases_the_middle_of_a_range() -> None:
    condemned = condemn(*[(4 * each, 3) for each in range(RANGES_MAX)])
    condemned.release(BLOCK_BYTES, BLOCK_BYTES, SIZE_BYTES)
    assert 1 not in blocks_in(condemned) and len(condemned.ranges) == RANGES_MAX


def test_a_release_keeps_every_other_block_of_a_full_set_without_digests() -> None:
    condemned = condemn(*[(4 * each, 3) for each in range(RANGES_MAX)])
    before = blocks_in(condemned)
    condemned.release(BLOCK_BYTES, BLOCK_BYTES, SIZE_BYTES)
    assert before - blocks_in(condemned) == {1}


def test_a_full_set_gives_up_a_range_with_digests_before_it_condemns_a_good_block() -> None:
    condemned = condemn(*[(4 * each, 3) for each in range(RANGES_MAX)])
    condemned.has_digests = lambda offset, _length: offset <= 8 * BLOCK_BYTES
    before = blocks_in(condemned)
    condemned.release(BLOCK_BYTES, BLOCK_BYTES, SIZE_BYTES)
    assert blocks_in(condemned) < before


@pytest.mark.parametrize("has_digests", [False, True])
@pytest.mark.parametrize(
    "add", [Condemned.add_all, Condemned.add_for_change, Condemned.add_released]
)
def test_a_full_set_records_a_block_that_loses_its_digest(add, has_digests: bool) -> None:
    condemned = condemn(*[(2 * each, 1) for each in range(RANGES_MAX)])
    condemned.has_digests = lambda _offset, _length: has_digests
    span = SIZE_BYTES // 2, BLOCK_BYTES
    add(condemned, [span])
    assert spans_within(condemned.recorded, *span) == [span]
    assert len(condemned.recorded) == RANGES_MAX


@pytest.mark.parametrize("seed", range(20))
def test_no_order_of_changes_makes_a_full_set_forget_a_block_without_a_digest(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.core.model.condemned.RANGES_MAX", 4)
    choice = random.Random(seed)
    condemned = Condemned(())
    wrong: set[int] = set()
    for _ in range(200):
        span = choice.randrange(60) * BLOCK_BYTES, choice.randint(1, 3) * BLOCK_BYTES
        if choice.random() < 0.5:
            choice.choice([condemned.add_all, condemned.add_for_change])([span])
            wrong |= blocks_of([span])
        else:
            condemned.release_for_change(*span, SIZE_BYTES)
            condemned.record_release(*span)
            wrong -= blocks_of([span])
            assert not spans_within(condemned.recorded, *span)
        assert wrong <= blocks_of(condemned.within(0, SIZE_BYTES))
        assert condemned.recorded == condemned.ranges and len(condemned.ranges) <= 4


def test_a_full_set_takes_a_lost_block_that_has_no_digest() -> None:
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    coverage.condemn([(2 * each * BLOCK_BYTES, BLOCK_BYTES) for each in range(RANGES_MAX)])
    span = SIZE_BYTES // 2, BLOCK_BYTES
    coverage.uncover(*span)
    coverage.condemn([span])
    assert coverage.condemned.within(*span) == [span]


def test_a_full_set_gives_up_no_range_that_is_not_listed() -> None:
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    coverage.condemn([(4 * each * BLOCK_BYTES, 3 * BLOCK_BYTES) for each in range(RANGES_MAX)])
    before = blocks_in(coverage.condemned)
    coverage.release_condemned(BLOCK_BYTES, BLOCK_BYTES)
    assert before - blocks_in(coverage.condemned) == {1}


def test_a_write_that_splits_a_range_of_a_full_set_condemns_no_earlier_write() -> None:
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    coverage.condemn([(4 * each * BLOCK_BYTES, 3 * BLOCK_BYTES) for each in range(RANGES_MAX)])
    written = [3, 1, 5, 9, 13]
    for block in written:
        coverage.on_change(block * BLOCK_BYTES, BLOCK_BYTES)
        coverage.condemned.record_release(block * BLOCK_BYTES, BLOCK_BYTES)
    assert blocks_in(coverage.condemned).isdisjoint(written)


def test_a_set_that_gives_up_a_range_has_overflowed() -> None:
    condemned = condemn(*[(4 * each, 3) for each in range(RANGES_MAX)])
    condemned.has_digests = lambda _offset, _length: True
    assert not condemned.has_overflowed
    condemned.release(BLOCK_BYTES, BLOCK_BYTES, SIZE_BYTES)
    assert condemned.has_overflowed


def with_much_listed_damage(*, is_lost: bool) -> tuple[Coverage, set[int]]:
    """Return a covered replica whose list has joined ranges, and its damaged blocks."""
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    spans = [(2 * each * BLOCK_BYTES, BLOCK_BYTES) for each in range(RANGES_MAX + 100)]
    coverage.damaged = revise((), 0, SIZE_BYTES, spans, 0)
    if is_lost:
        coverage.lost = coverage.damaged
        coverage.condemned.add(spans)
    return coverage, blocks_of(spans)


@pytest.mark.parametrize("is_lost", [False, True])
def test_all_of_a_long_list_is_condemned_before_its_digests_go(is_lost: bool) -> None:
    coverage, damaged = with_much_listed_damage(is_lost=is_lost)
    coverage.condemn_listed([(0, SIZE_BYTES)])
    assert damaged <= blocks_of(coverage.condemned.within(0, SIZE_BYTES))


def test_a_replica_keeps_its_condemned_blocks_as_a_new_volume() -> None:
    record = replace(VolumeRecord(1, SIZE_BYTES), condemned=(0, BLOCK_BYTES))
    assert retirement.as_new_volume(record, 2, 3, 0).condemned == record.condemned


def test_a_replica_keeps_its_guarded_ranges_as_a_new_volume() -> None:
    record = replace(VolumeRecord(1, SIZE_BYTES), guarded=(0, BLOCK_BYTES))
    assert retirement.as_new_volume(record, 2, 3, 0).guarded == record.guarded


def under_a_snapshot() -> Coverage:
    """Return the coverage of a replica that has no digest, and whose first block is condemned."""
    maps = Bitmaps.empty(SIZE_BYTES, ())
    maps.uncovered.mark_all()
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    coverage.condemned.add([(0, BLOCK_BYTES)])
    coverage.track_outgoing(True)
    return coverage


def is_condemned_for_a_save(coverage: Coverage) -> bool:
    covers = coverage.covers_of_unsaved(0, BLOCK_BYTES) if coverage.covers_any_unsaved else []
    return any(cover.condemned for cover in covers)


@pytest.mark.parametrize(
    "change",
    [
        lambda coverage: coverage.on_change(0, BLOCK_BYTES),
        lambda coverage: coverage.on_hole_zeroed(0, BLOCK_BYTES),
    ],
    ids=["write", "trim"],
)
def test_a_block_that_a_change_releases_stays_condemned_for_its_save(change) -> None:
    coverage = under_a_snapshot()
    change(coverage)
    assert is_condemned_for_a_save(coverage)


def test_a_later_snapshot_shares_the_block_that_has_replaced_a_condemned_one() -> None:
    coverage = under_a_snapshot()
    coverage.on_change(0, BLOCK_BYTES)
    coverage.condemned.record_release(0, BLOCK_BYTES)
    coverage.track_outgoing(True)
    assert not is_condemned_for_a_save(coverage)


def test_a_block_whose_change_still_waits_stays_condemned_for_a_later_snapshot() -> None:
    coverage = under_a_snapshot()
    coverage.on_change(0, BLOCK_BYTES)
    coverage.track_outgoing(True)
    assert is_condemned_for_a_save(coverage)


def test_a_snapshot_shares_a_condemned_block_that_was_repaired() -> None:
    coverage = under_a_snapshot()
    coverage.on_repair(0, BLOCK_BYTES)
    coverage.release_condemned(0, BLOCK_BYTES)
    assert not is_condemned_for_a_save(coverage)


def test_a_block_stays_condemned_while_its_repair_is_not_durable() -> None:
    coverage = under_a_snapshot()
    coverage.on_repair(0, BLOCK_BYTES)
    assert blocks_in(coverage.condemned) == {0}


def full_and_listed() -> Coverage:
    """Return a full set, and two further listed blocks behind it. All have their digests."""
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    spans = [(2 * each * BLOCK_BYTES, BLOCK_BYTES) for each in range(RANGES_MAX + 2)]
    coverage.damaged = tuple(Difference(at, at + length, length) for at, length in spans)
    coverage.condemn(spans)
    return coverage


def test_a_full_set_omits_no_block_of_the_write_for_which_it_makes_room() -> None:
    coverage = full_and_listed()
    coverage.condemn_before_change(0, SIZE_BYTES)
    assert not coverage.uncondemned_damage(0, SIZE_BYTES)


def test_a_full_set_omits_no_block_of_a_write_that_waits_for_its_commit() -> None:
    coverage = full_and_listed()
    coverage.condemn_before_change(0, BLOCK_BYTES)
    coverage.condemn_before_change(2 * RANGES_MAX * BLOCK_BYTES, BLOCK_BYTES)
    assert not coverage.uncondemned_damage(0, BLOCK_BYTES)


def test_a_full_set_takes_listed_damage_whose_digest_is_dropped() -> None:
    coverage = full_and_listed()
    span = 2 * RANGES_MAX * BLOCK_BYTES, BLOCK_BYTES
    coverage.uncover(*span)
    assert coverage.condemned.within(*span) == [span]
