"""The methods that take the lane's writes in bulk do what their references do one by one."""

from __future__ import annotations

import random

import pytest

from repl.core.model import bitmap
from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import EXTENT_SHIFT, ChangeWatch, Coverage
from repl.core.model.intents import Intents
from repl.core.model.pins import PIN_BYTES, Pin, Pins

SIZE = (5 << 20) + 1536
SEEDS = pytest.mark.parametrize("seed", range(10))


@pytest.fixture(params=["C", "Python"])
def either_marking(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "Python":
        monkeypatch.setattr(bitmap, "_in_c", None)
    else:
        assert bitmap._in_c is not None


def _spans(choice: random.Random, count: int) -> list[tuple[int, int]]:
    spans = []
    for _ in range(count):
        offset = min(choice.randrange(0, SIZE + 200_000, 512), SIZE - 512)
        length = choice.choice((512, 4096, 8704, 600 << 10))
        spans.append((offset, min(length, SIZE - offset)))
    return spans


def _bitmap(shift: int = 12) -> Bitmap:
    """Return one with several pages."""
    return Bitmap(SIZE, shift, 16)


def _state(blocks: Bitmap) -> object:
    return list(blocks.runs()), blocks.count, list(blocks.set_pages()), blocks.take_changed()


@SEEDS
@pytest.mark.usefixtures("either_marking")
def test_mark_spans_marks_like_mark_and_returns_what_was_clear(seed: int) -> None:
    choice = random.Random(seed)
    shift = choice.choice((12, 15))
    bulk = _bitmap(shift)
    single = _bitmap(shift)
    for _ in range(4):
        spans = _spans(choice, choice.randrange(8))
        rebuilt = single.copy()
        for offset, length in bulk.mark_spans(spans):
            assert not rebuilt.any_in(offset, length)
            rebuilt.mark(offset, length)
        for span in spans:
            single.mark(*span)
        assert _state(bulk) == _state(single)
        assert list(rebuilt.runs()) == list(single.runs())
        (cleared,) = _spans(choice, 1)
        assert bulk.clear(*cleared) == single.clear(*cleared)


@pytest.mark.parametrize("span", [(0, 0), (SIZE + 8192, 512), (2**64 - 512, 1024)], ids=str)
def test_the_marking_in_c_refuses_a_range_outside_the_bitmap(span: tuple[int, int]) -> None:
    with pytest.raises(ValueError, match="not inside"):
        _bitmap().mark_spans([span])


def _coverage() -> tuple[Coverage, ChangeWatch]:
    tabled = _bitmap(EXTENT_SHIFT)
    tabled.mark(1 << EXTENT_SHIFT, 2 << EXTENT_SHIFT)
    coverage = Coverage(_bitmap(), tabled, digests_id=1)
    coverage.uncover(0, 300 << 10)
    coverage.track_outgoing(True)
    watch = ChangeWatch(coverage.uncovered, 0.0)
    coverage._watches.append(watch)
    assert 0 < coverage.share < 1  # from here on, it is kept up to date
    return coverage, watch


@SEEDS
@pytest.mark.usefixtures("either_marking")
def test_on_changes_is_on_change_for_each(seed: int) -> None:
    spans = _spans(random.Random(seed), 8)
    bulk, bulk_watch = _coverage()
    single, single_watch = _coverage()
    bulk.on_changes(spans)
    for span in spans:
        single.on_change(*span)
    assert _state(bulk.uncovered) == _state(single.uncovered)
    assert _state(bulk._outgoing) == _state(single._outgoing)
    assert _state(bulk_watch.touched) == _state(single_watch.touched)
    # The last block is short, and counts as whole until the next full count.
    assert bulk.share == pytest.approx(single.share, abs=4096 / SIZE)


def _all_hot() -> Intents:
    intents = Intents(_bitmap(16), _coverage()[0])
    intents.hot = dict.fromkeys(range(intents.bitmap.bits), 0)
    intents.bitmap.mark_all()
    return intents


@SEEDS
@pytest.mark.usefixtures("either_marking")
def test_on_carried_is_touch_for_each(seed: int) -> None:
    spans = _spans(random.Random(seed), 12)
    bulk = _all_hot()
    single = _all_hot()
    bulk.on_carried(spans, 5)
    for number, span in enumerate(spans, 5):
        assert single.touch(*span, number)
    assert bulk.hot == single.hot
    assert _state(bulk.coverage.uncovered) == _state(single.coverage.uncovered)


def test_a_carried_write_outside_the_hot_regions_is_a_failed_assertion() -> None:
    with pytest.raises(AssertionError, match="before its intent"):
        Intents(_bitmap(16)).on_carried([(0, 512)], 1)


@pytest.mark.parametrize("count", [0, 3, 64, 65, 200])
def test_note_all_is_note_for_each(count: int) -> None:
    spans = _spans(random.Random(count), count)
    bulk = Pins()
    single = Pins()
    bulk.note(0)
    single.note(0)
    bulk.note_all(spans)
    for offset, _length in spans:
        single.note(offset)
    assert (bulk.writes, bulk._noted) == (single.writes, single._noted)


def _tables(pins: Pins) -> list[object]:
    return [dict(pins._wanted), list(pins._candidates)]


@SEEDS
def test_a_write_outside_the_ranges_of_the_pins_is_one_that_admits_lets_pass(seed: int) -> None:
    choice = random.Random(seed)
    pins = Pins()
    pins.is_zeroes = lambda source, _start, _end: source == "zeroes"
    steps = [
        lambda: pins.begin_round(lambda _start, _end: False),
        pins.end_round,
        pins.on_commit_begins,
        lambda: pins.on_commit_done(None),
    ]
    has_spent = False
    for number in range(400):
        steps[number % len(steps)]()
        offset = choice.randrange(0, 12 * PIN_BYTES, 512)
        end = offset + choice.choice((512, PIN_BYTES))
        source = choice.choice(("data", "data", "zeroes"))
        must_ask = any(
            start < end and offset < stop and (is_strict or source == "zeroes")
            for start, stop, is_strict in pins.ranges()
        )
        before = _tables(pins)
        is_admitted = pins.admits(offset, end - offset, source)
        assert must_ask == (not is_admitted or _tables(pins) != before)
        pins.note(choice.randrange(0, 12 * PIN_BYTES, 512))
        has_spent |= Pin.SPENT in pins._stored.values()
    assert has_spent


@SEEDS
def test_one_block_changes_like_a_range_of_one(seed: int) -> None:
    choice = random.Random(seed)
    single = _bitmap(15)
    ranged = _bitmap(15)
    for _ in range(200):
        block = choice.choice((0, 1, 9, 127, 128, single.bits - 1))
        if choice.random() < 0.5:
            assert single.mark_block(block) == ranged.mark_blocks(block, block + 1)
        else:
            assert single.clear_block(block) == ranged.clear_blocks(block, block + 1)
        assert _state(single) == _state(ranged)


@SEEDS
def test_replacing_the_changed_pages_keeps_a_copy_equal(seed: int) -> None:
    choice = random.Random(seed)
    original = _bitmap()
    copy = _bitmap()
    for span in _spans(choice, 30):
        choice.choice((original.mark, original.clear))(*span)
        for page_no in original.take_changed():
            copy.replace_page(page_no, original.page(page_no))
        assert _state(copy)[:3] == _state(original)[:3]
