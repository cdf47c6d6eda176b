"""The set of blocks that are known not to be the data."""

from dataclasses import replace

import pytest

from repl.core.model import retirement
from repl.core.model.condemned import RANGES_MAX, Condemned
from repl.core.model.coverage import Coverage
from repl.core.model.differences import BLOCK_BYTES, blocks_of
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
