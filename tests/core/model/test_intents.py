"""Write intents: a bit before the data, cleared only by what came before the number told."""

from __future__ import annotations

import random
from collections.abc import Callable
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.core.model import intents as module
from repl.core.model.bitmap import DIRTY_PAGE_BYTES, INTENT_PAGE_BYTES, Bitmap
from repl.core.model.intents import AHEAD_EXTENTS, Intents

EXTENT = 1 << 20
EXTENTS = 8
SIZE = EXTENTS * EXTENT - 4096


def blank() -> Intents:
    return Intents(Bitmap(SIZE, 20, INTENT_PAGE_BYTES))


def with_hot(*extents: int) -> Intents:
    """Intents whose extents are durable, written by the numbers 1, 2, …"""
    intents = blank()
    for number, extent in enumerate(extents, 1):
        intents.touch(extent * EXTENT, 1, number)
    commit(intents)
    return intents


def commit(intents: Intents) -> None:
    intents.on_commit_begins()
    intents.on_commit_done()


def bits(bitmap: Bitmap) -> set[int]:
    return {bit for first, end in bitmap.runs() for bit in range(first, end)}


def marked(intents: Intents) -> set[int]:
    return bits(intents.bitmap)


def test_a_cold_extent_is_not_ready_and_is_marked() -> None:
    intents = blank()
    assert not intents.touch(0, 4096, 1)
    assert intents.coming == {0}
    assert marked(intents) == {0}


def test_a_coming_extent_is_not_ready_until_it_is_stored() -> None:
    intents = blank()
    intents.touch(0, 4096, 1)
    assert not intents.touch(4096, 4096, 2)
    commit(intents)
    assert intents.touch(8192, 4096, 3)


def test_a_write_over_two_extents_needs_both() -> None:
    intents = with_hot(0)
    assert not intents.touch(EXTENT - 1, 2, 5)
    assert intents.coming == {1}
    commit(intents)
    assert intents.touch(EXTENT - 1, 2, 6)


def test_only_extents_last_written_at_or_below_the_number_are_cleared() -> None:
    intents = with_hot(0, 2, 4)
    assert intents.clear_up_to(2) == 2
    assert marked(intents) == {4}


@pytest.mark.covers("field/small-activity-log")
def test_a_stream_marks_ahead_and_needs_no_commit_for_it() -> None:
    intents = with_hot(0)
    assert not intents.touch(EXTENT, 4096, 2)
    assert intents.coming == set(range(1, 2 + AHEAD_EXTENTS)) & set(range(EXTENTS))
    commit(intents)
    assert intents.touch(2 * EXTENT, 4096, 3)
    intents.clear_up_to(2)
    assert marked(intents) == {2}, "what was marked in vain is cleared like any other"


def test_a_caller_says_how_far_ahead_a_stream_marks() -> None:
    intents = with_hot(0)
    assert not intents.touch(EXTENT, 4096, 2, ahead_extents=2)
    assert intents.coming == {1, 2, 3}


def test_a_write_elsewhere_marks_nothing_ahead() -> None:
    intents = with_hot(0)
    assert not intents.touch(3 * EXTENT, 4096, 2)
    assert intents.coming == {3}


def test_a_later_write_keeps_the_extent_marked() -> None:
    intents = with_hot(0)
    intents.touch(0, 1, 9)
    assert intents.clear_up_to(8) == 0
    assert marked(intents) == {0}


def test_an_extent_whose_commit_is_under_way_is_not_cleared() -> None:
    intents = blank()
    intents.touch(0, 1, 1)
    assert intents.clear_up_to(5) == 0
    assert marked(intents) == {0}


def test_what_a_crash_left_is_suspect_and_no_number_clears_it() -> None:
    bitmap = Bitmap(SIZE, 20, INTENT_PAGE_BYTES)
    bitmap.mark_blocks(2, 4)
    intents = Intents(bitmap)
    assert bits(intents.suspect) == {2, 3}
    assert intents.touch(2 * EXTENT, 1, 1), "its bit is durable already"
    assert intents.clear_up_to(100) == 0
    assert marked(intents) == {2, 3}


def test_the_end_of_a_connection_makes_what_was_hot_suspect() -> None:
    intents = with_hot(0, 5)
    intents.connection_ended()
    assert bits(intents.suspect) == {0, 5}
    assert not intents.hot
    assert intents.clear_up_to(100) == 0


def test_the_end_of_a_settle_clears_suspects_but_not_what_is_hot_again() -> None:
    intents = with_hot(0, 5)
    intents.connection_ended()
    intents.touch(5 * EXTENT, 1, 1)
    intents.clear_suspects()
    assert marked(intents) == {5}
    assert not intents.suspect.count


def test_suspects_are_marked_as_whole_extents_of_blocks() -> None:
    intents = with_hot(0, EXTENTS - 1)
    intents.connection_ended()
    intents.touch(EXTENT, 1, 3)
    blocks = Bitmap(SIZE, 12, DIRTY_PAGE_BYTES)
    intents.mark_suspects_in(blocks)
    assert blocks.set_bytes == 2 * EXTENT - 4096, "the last extent is cut short"
    assert not blocks.any_in(EXTENT, EXTENT)
    intents.mark_all_in(blocks)
    assert blocks.any_in(EXTENT, EXTENT)


GIB = 1 << 30


def run(intents: Intents, offsets: list[int], writes_per_s: int) -> int:
    """Write one after the other, with the upkeep of a primary. Return the number of commits."""
    commits = 0
    for number, offset in enumerate(offsets, 1):
        if not intents.touch(offset, 4096, number):
            commits += 1
            commit(intents)
        intents.rest(number, everything=False)
        if number % (2 * writes_per_s) == 0:
            intents.age()
    return commits


def large() -> Intents:
    return Intents(Bitmap(256 * GIB, 20, INTENT_PAGE_BYTES))


def scattered(span_bytes: int, count: int, seed: int = 1) -> list[int]:
    choice = random.Random(seed)
    return [choice.randrange(span_bytes // 4096) * 4096 for _ in range(count)]


@pytest.mark.parametrize("span_bytes", [GIB, 256 * GIB])
def test_scattered_writes_soon_need_no_commit_and_mark_little_beyond_their_span(
    span_bytes: int,
) -> None:
    intents = large()
    assert run(intents, scattered(span_bytes, 3000), 1000) < 600
    assert run(intents, scattered(span_bytes, 3000, seed=2), 1000) == 0
    assert intents.bitmap.set_bytes <= 1.5 * span_bytes


@pytest.mark.parametrize(
    ("offsets", "writes_per_s", "may_widen", "commits_max"),
    [
        pytest.param(lambda: list(range(0, 20 * GIB, EXTENT)), 500, True, 100, id="stream"),
        pytest.param(lambda: scattered(256 * GIB, 500), 7, True, 500, id="trickle"),
        pytest.param(lambda: scattered(256 * GIB, 5000), 1000, False, 5000, id="older-peer"),
    ],
)
def test_other_workloads_keep_at_most_4_gib_hot(
    offsets: Callable[[], list[int]], writes_per_s: int, may_widen: bool, commits_max: int
) -> None:
    intents = large()
    intents.may_widen = may_widen
    assert run(intents, offsets(), writes_per_s) <= commits_max
    assert intents.doublings == 0
    assert intents.bitmap.set_bytes <= 4 * GIB


def test_regions_shrink_to_one_extent_when_only_one_place_is_still_written() -> None:
    intents = large()
    run(intents, scattered(256 * GIB, 3000), 1000)
    for number in range(4000, 4000 + module.DOUBLINGS_MAX + 3):
        assert intents.touch(5 * GIB, 4096, number)
        intents.clear_up_to(number - 1)
        intents.narrow()
    assert marked(intents) == {5 * GIB // EXTENT}


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("touch"), st.integers(0, EXTENTS - 1), st.integers(0, 2)),
        st.tuples(st.just("clear"), st.integers(0, 40), st.just(0)),
        st.tuples(
            st.sampled_from(["commit", "commit", "ended", "settled", "narrow", "age"]),
            st.just(0),
            st.just(0),
        ),
    ),
    max_size=40,
)


@given(steps=STEPS)
@patch.multiple(module, SCATTER_COMMITS=1, SCATTER_REGIONS=0)
def test_a_write_is_ready_only_under_stored_bits_which_stay_until_it_is_cleared(
    steps: list[tuple[str, int, int]],
) -> None:
    intents, number = blank(), 0
    last: dict[int, int] = {}
    stored: set[int] = set()
    storing: set[int] | None = None
    for step, what, reach in steps:
        if step == "touch":
            number += 1
            offset = what * EXTENT
            length = min(reach * EXTENT + 1, SIZE - offset)
            extents = set(range(what, (offset + length - 1) // EXTENT + 1))
            is_ready = intents.touch(offset, length, number, ahead_extents=0)
            assert not is_ready or extents <= stored
            assert is_ready == intents.durable(offset, length)
            last |= dict.fromkeys(extents, number)
        elif step == "commit" and storing is None:
            intents.on_commit_begins()
            storing = marked(intents)
            stored &= storing
        elif step == "commit":
            intents.on_commit_done()
            stored, storing = storing, None
        elif step == "clear":
            intents.clear_up_to(min(what, number))
            last = {extent: n for extent, n in last.items() if n > what}
        elif step == "ended":
            intents.connection_ended()
            assert set(last) <= bits(intents.suspect)
            last.clear()
        else:
            {"settled": intents.clear_suspects, "narrow": intents.narrow, "age": intents.age}[
                step
            ]()
        assert set(last) | bits(intents.suspect) <= marked(intents)
