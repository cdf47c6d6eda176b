"""What perf prints of syncs, read."""

from __future__ import annotations

from bench.waits import parse_syncs


def test_syncs_that_overlap_are_told_apart_by_their_threads() -> None:
    text = (
        "   71    10.000000: fd: 0x0000000a\n"
        "   72    10.250000: fd: 0x0000000b\n"
        "   71    10.500000: 0x0\n"
        "   72    11.250000: 0x0\n"
    )
    assert parse_syncs(text) == {10: [500.0], 11: [1000.0]}


def test_sync_of_which_one_end_was_not_seen_has_no_duration() -> None:
    assert parse_syncs("   71    10.000000: 0x0\n   71    10.500000: fd: 0x0000000a\n") == {}
