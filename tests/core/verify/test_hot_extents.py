"""When the background pass reads an extent with a write intent again."""

import pytest

from repl.core.verify.hot_extents import EXTENTS_MAX, HotExtents

ALL = (1 << 256) - 1


def test_the_wait_for_the_same_blocks_doubles_up_to_ten_minutes():
    hot = HotExtents()
    minutes = []
    for minute in range(40):
        if not hot.must_wait(0, 0b1, 60.0 * minute):
            hot.on_read(0, 0b1, 60.0 * minute)
            minutes.append(minute)
    assert minutes == [0, 2, 6, 14, 24, 34]


@pytest.mark.parametrize(("before", "now"), [(0b1, 0b10), (0b1, 0b11), (ALL, 0b111), (0b1, ALL)])
def test_other_blocks_do_not_wait(before, now):
    hot = HotExtents()
    hot.on_read(0, before, 0.0)
    assert not hot.must_wait(0, now, 1.0)


def test_only_the_latest_extents_are_remembered():
    hot = HotExtents()
    for extent in range(EXTENTS_MAX + 1):
        hot.on_read(extent, ALL, 0.0)
    assert [hot.must_wait(extent, ALL, 1.0) for extent in (0, 1)] == [False, True]
