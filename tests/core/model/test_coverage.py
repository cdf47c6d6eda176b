"""Which blocks are covered: the stale-digest rule, and the share that the status shows."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import EXTENT_BYTES, Coverage, mask_of, set_blocks, spans_in, spans_of
from repl.core.model.record import Bitmaps

BLOCK, MIB = 4096, EXTENT_BYTES
SIZE_BYTES = 4 * MIB


def new_coverage(size_bytes=SIZE_BYTES, *, is_zeroes=True):
    maps = Bitmaps.empty(size_bytes, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 0)
    coverage.restart(7, is_zeroes=is_zeroes)
    return coverage


def uncovered(coverage):
    return spans_in(coverage.uncovered, 0, coverage.uncovered.size_bytes, True)


def cover(coverage, offset, length):
    watch = coverage.watch(0.0, ())
    coverage.on_stored(watch, offset, length)
    coverage.release(watch)


@pytest.mark.parametrize(
    ("in_flight", "meanwhile", "left"),
    [
        ([], lambda c: None, []),
        ([(BLOCK, 1)], lambda c: None, [(BLOCK, BLOCK)]),
        ([], lambda c: c.on_change(BLOCK - 1, 2), [(0, 2 * BLOCK)]),
        ([], lambda c: c.on_changes([(MIB - 1, 2)]), [(MIB - BLOCK, 2 * BLOCK)]),
        ([], lambda c: c.restart(8, is_zeroes=False), [(0, SIZE_BYTES)]),
        ([], lambda c: c.resize(2 * SIZE_BYTES, 12), [(0, SIZE_BYTES)]),
    ],
    ids=["quiet", "in flight", "written", "in the lane", "dropped", "grown"],
)
@pytest.mark.parametrize("is_narrow", [False, True], ids=["wide", "narrow"])
def test_a_read_covers_only_what_nothing_has_touched(in_flight, meanwhile, left, is_narrow):
    coverage = new_coverage(is_zeroes=False)
    watch = coverage.watch(0.0, in_flight)
    if is_narrow:
        watch = coverage.narrow(watch, 0, SIZE_BYTES)
    meanwhile(coverage)
    coverage.on_stored(watch, 0, SIZE_BYTES)
    coverage.release(watch)
    assert uncovered(coverage) == left


def test_every_watch_sees_a_change_however_many_share_one():
    coverage = new_coverage()
    watches = [coverage.watch(now_s / 2, ()) for now_s in range(20)]
    for watch in watches[:10]:
        coverage.release(watch)
    coverage.on_change(0, 1)
    assert [watch.untouched(0, 2 * BLOCK) for watch in watches[10:]] == [[(BLOCK, BLOCK)]] * 10


SPANS = st.tuples(st.integers(0, 8 * MIB), st.sampled_from([1, BLOCK, MIB, 6 * MIB]))
READS = st.tuples(st.integers(0, 2048).map(lambda n: n * BLOCK), st.sampled_from([BLOCK, 2 * MIB]))


@pytest.mark.parametrize("size_bytes", [16 * MIB, 10 << 40])
@given(reads=st.lists(READS, min_size=2, max_size=3), before=SPANS, after=st.lists(SPANS))
def test_a_narrow_watch_tells_the_same_as_a_wide_one(size_bytes, reads, before, after):
    coverage = new_coverage(size_bytes)
    wide = coverage.watch(0.0, [before])
    watches = [coverage.narrow(coverage.watch(0.0, ()), *read) for read in reads]
    coverage.release(watches[0])
    for span in after[::2]:
        coverage.on_change(*span)
    coverage.on_changes(after[1::2])
    for watch, read in zip(watches[1:], reads[1:], strict=True):
        assert watch.untouched(*read) == wide.untouched(*read)


def test_a_narrow_watch_keeps_nothing_of_other_extents():
    coverage = new_coverage(1 << 40)
    watch = coverage.narrow(coverage.watch(0.0, ()), MIB, MIB)
    coverage.on_change(0, 1 << 30)
    assert watch.touched.set_bytes == MIB


def test_growing_uncovers_the_new_space_of_a_table_that_is_being_stored():
    coverage = new_coverage(MIB // 2)
    coverage.narrow(coverage.watch(0.0, ()), 0, BLOCK)
    coverage.resize(SIZE_BYTES, 12)
    assert uncovered(coverage) == [(MIB // 2, MIB // 2)]


@given(st.sampled_from([12, 13, 16, 20]), st.lists(SPANS, max_size=4), READS)
def test_the_mask_of_set_blocks_agrees_with_the_spans(shift, marked, read):
    bitmap = Bitmap(16 * MIB, shift, page_bytes=7)
    for span in marked:
        bitmap.mark(*span)
    assert set_blocks(bitmap, *read) == mask_of(read[0], spans_in(bitmap, *read, True))


def test_a_large_block_is_covered_only_as_a_whole():
    coverage = new_coverage(4 << 40)
    coverage.on_change(0, 1)
    large = 1 << coverage.uncovered.block_shift
    cover(coverage, 0, large - BLOCK)
    assert coverage.cover(0, large + BLOCK).covered == 1 << large // BLOCK


def test_zeroing_a_hole_uncovers_only_extents_with_a_table():
    coverage = new_coverage()
    coverage.on_tabled(1)
    coverage.on_hole_zeroed(BLOCK, 3 * MIB)
    assert uncovered(coverage) == [(MIB, MIB)]


def test_zeroing_a_hole_voids_the_first_digest_of_an_extent_that_waits_to_be_stored():
    coverage = new_coverage()
    coverage.on_change(0, BLOCK)
    watch = coverage.watch(0.0, ())
    coverage.on_hole_zeroed(0, BLOCK)
    coverage.on_tabled(0)
    coverage.on_stored(watch, 0, BLOCK)
    assert uncovered(coverage) == [(0, BLOCK)]


def test_growing_uncovers_only_a_short_last_block():
    coverage = new_coverage(MIB + 512)
    coverage.resize(SIZE_BYTES, 12)
    assert uncovered(coverage) == [(MIB, BLOCK)]


def test_a_hole_ends_at_the_next_table():
    coverage = new_coverage()
    coverage.on_tabled(2)
    found = [coverage.cover(extent * MIB, BLOCK) for extent in (0, 2, 3)]
    assert [each.tabled for each in found] == [(), (2,), ()]
    assert [each.untabled_end for each in found] == [2 * MIB, 2 * MIB + BLOCK, SIZE_BYTES]


def test_uncovered_extents_are_listed_once_and_within_the_window():
    coverage = new_coverage()
    for span in ((0, 1), (2 * BLOCK, 1), (3 * MIB - 1, 2)):
        coverage.on_change(*span)
    assert list(coverage.uncovered_extents(0, 4)) == [(0, 0b101), (2, 1 << 255), (3, 1)]
    assert list(coverage.uncovered_extents(1, 3)) == [(2, 1 << 255)]


QUARTERS = st.integers(0, 15)


@given(st.lists(st.tuples(st.sampled_from("wct"), QUARTERS, QUARTERS), max_size=12))
def test_the_share_counts_tabled_extents_and_uncovered_blocks_as_data(steps):
    coverage, written, tabled = new_coverage(), set(), set()
    assert coverage.share == 1
    for step, *ends in steps:
        quarters = range(min(ends), max(ends) + 1)
        span = quarters.start * MIB // 4, len(quarters) * MIB // 4
        if step == "w":
            coverage.on_change(*span)
            written.update(quarters)
        elif step == "c":
            cover(coverage, *span)
            written.difference_update(quarters)
        else:
            coverage.on_tabled(extent := ends[0] // 4)
            tabled.update(range(4 * extent, 4 * extent + 4))
        assert coverage.share == pytest.approx(1 - len(written) / max(1, len(written | tabled)))


@given(st.integers(0, 255))
def test_masks_and_spans_are_the_same_blocks(mask):
    spans = spans_of(MIB, 7 * BLOCK + 512, mask)
    assert mask_of(MIB, spans) == mask
    assert all(offset + length <= MIB + 7 * BLOCK + 512 for offset, length in spans)


def test_only_a_covered_block_outside_the_tables_is_known_as_zeroes():
    coverage = new_coverage()
    coverage.on_tabled(1)
    coverage.on_change(MIB, BLOCK)
    coverage.on_change(3 * MIB, BLOCK)
    assert sorted(coverage.not_known_as_zeroes(0, SIZE_BYTES)) == [(MIB, MIB), (3 * MIB, BLOCK)]
