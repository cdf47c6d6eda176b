"""How much a background sync would write."""

from __future__ import annotations

from repl.core.state.durability import BACKGROUND_SYNC_BYTES, RESYNC_SYNC_BYTES, Unsynced

MIB = 1 << 20


def test_as_much_written_data_as_the_limit_is_much() -> None:
    unsynced = Unsynced()
    for offset in range(0, BACKGROUND_SYNC_BYTES, MIB):
        assert not unsynced.is_sync_due
        unsynced.add(offset, MIB)
    assert unsynced.is_sync_due
    unsynced.clear()
    assert not unsynced.is_sync_due


def test_a_copy_is_much_sooner() -> None:
    unsynced = Unsynced()
    for offset in range(0, RESYNC_SYNC_BYTES, MIB):
        assert not unsynced.is_resync_sync_due
        unsynced.add(offset, MIB)
    assert unsynced.is_resync_sync_due
    assert not unsynced.is_sync_due


def test_what_is_written_again_and_again_counts_once() -> None:
    unsynced = Unsynced()
    for _time in range(4):
        unsynced.add(0, BACKGROUND_SYNC_BYTES - MIB)
    assert not unsynced.is_sync_due


def test_small_writes_in_many_places_count_by_their_length() -> None:
    unsynced = Unsynced()
    for offset in range(0, 2 * BACKGROUND_SYNC_BYTES, MIB):
        unsynced.add(offset, 4096)
    assert not unsynced.is_sync_due


def test_a_write_across_extents_counts_in_each() -> None:
    unsynced = Unsynced()
    for _time in range(2):
        unsynced.add(MIB // 2, BACKGROUND_SYNC_BYTES - MIB)
    assert unsynced.is_sync_due


def test_a_zeroing_of_terabytes_takes_no_memory_for_each_extent() -> None:
    unsynced = Unsynced()
    unsynced.add(0, 64 << 40)
    assert unsynced.is_sync_due
    assert len(unsynced._extents) <= 2 * (BACKGROUND_SYNC_BYTES // MIB)
