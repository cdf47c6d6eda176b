"""What a copy is known to lack, by its own record, and how large its maps are."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace

import pytest

from repl.core.model.lineage import Generation, Lineage, Origin
from repl.core.model.record import Bitmaps, VolumeRecord

ME, PEER = 11, 22


def history(primary: int, answered: bool, members: tuple[int, ...] = (ME, PEER)) -> Lineage:
    """A generation on top of the first contact's."""
    first = Generation(1, 1, 0, (ME, PEER), False, Origin.FIRST_CONTACT, 0)
    return (Generation(2, 2, primary, members, answered, Origin.PROMOTED, 0), first)


@pytest.mark.parametrize(
    ("lineage", "lacking"),
    [
        (history(PEER, False), 1),
        (history(ME, True), 1),
        (history(ME, False), 0),
        (history(ME, True, (ME,)), 0),
        (history(ME, True)[1:], 0),
        ((), 0),
    ],
    ids=["led-by-the-peer", "answered", "unanswered", "alone", "never-led", "fresh"],
)
def test_a_lost_cache_takes_only_what_others_may_hold_of_the_current_generation(
    lineage: Lineage, lacking: int
) -> None:
    record = VolumeRecord(ME, 1 << 20, lineage=lineage)
    assert record.lacking == 0
    assert replace(record, cache_lost=True).lacking == lacking


def test_a_failed_copy_may_lack_something_of_every_generation() -> None:
    record = VolumeRecord(ME, 1 << 20, lineage=history(ME, True, (ME,)), inconsistent=True)
    assert record.lacking == 0
    assert replace(record, everything_suspect=True).lacking == 2


@pytest.mark.covers("drbd/bitmap-oom")
@pytest.mark.parametrize("size_bytes", [1 << 20, 1 << 40, (1 << 40) + 4096, 1 << 50])
def test_no_map_outgrows_32_mebibytes_however_large_the_volume_is(size_bytes: int) -> None:
    maps = Bitmaps.empty(size_bytes, ("beta",))
    for bitmap in (maps.dirty["beta"], maps.remaining, maps.intents):
        assert bitmap.bits <= (32 << 20) * 8


def test_dirty_map_of_15_tebibytes_with_a_mark_in_every_page_takes_under_32_mebibytes() -> None:
    size_bytes = 15 << 40
    dirty = Bitmaps.empty(size_bytes, ("beta",)).dirty["beta"]
    tracemalloc.start()
    try:
        for offset in range(0, size_bytes, dirty.page_bytes * 8 << dirty.block_shift):
            dirty.mark(offset, 4096)
        dirty.take_changed()  # as the next commit does
        kept_bytes, _peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert dirty.count == dirty.page_count
    assert kept_bytes <= 32 << 20
