"""Medians, ratios and verdicts."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.summary import Comparison, Spread, Verdict, row_comparisons, verdict
from tests.bench.runs import run_of

SPEEDS = st.lists(st.floats(1.0, 1e6), min_size=1, max_size=9)


def compared(**speeds: list[float]) -> Comparison:
    run = run_of({"write-4k-32": {k.replace("_", "-"): v for k, v in speeds.items()}})
    (found,) = row_comparisons(run, run.rows[0])
    return found


def test_spread_is_median_and_range() -> None:
    assert Spread.of([5.0, 1.0, 2.0]) == Spread(2.0, 1.0, 5.0)


@pytest.mark.parametrize(
    ("ratios", "word"),
    [
        ([1.1, 1.06, 1.15], Verdict.FASTER),
        ([1.1, 1.01, 1.15], Verdict.SAME),
        ([0.8, 1.3, 1.4], Verdict.FASTER),
        ([0.7, 0.8, 1.4], Verdict.SLOWER),
        ([0.9, 0.93, 0.95], Verdict.SLOWER),
    ],
)
def test_win_needs_a_clear_median_or_every_repetition(ratios: list[float], word: Verdict) -> None:
    assert verdict(Spread.of_ratios(ratios)) is word


@given(SPEEDS)
def test_verdict_has_a_mirror_image(speeds: list[float]) -> None:
    opposite = {
        Verdict.FASTER: Verdict.SLOWER,
        Verdict.SLOWER: Verdict.FASTER,
        Verdict.SAME: Verdict.SAME,
    }
    # Powers of two: their inverses are exact.
    ratios = [2.0 ** int(math.log2(speed) - 10) for speed in speeds]
    inverse = Spread.of_ratios([1 / each for each in ratios])
    assert verdict(inverse) is opposite[verdict(Spread.of_ratios(ratios))]


def test_ratio_is_taken_within_a_repetition_however_the_machine_changes() -> None:
    # Half as fast as the limit each time, on a machine that was slow for half of the run.
    found = compared(repl=[100, 10, 11, 110], limit=[200, 20, 22, 220], mirror_tcp=[50, 5, 5, 50])
    assert found.limit == Spread(0.5, 0.5, 0.5)


def test_ratio_is_taken_to_the_fastest_of_the_others() -> None:
    found = compared(repl=[100], limit=[200], mirror_tcp=[10], mirror_unix=[50])
    assert found.peer_key == "mirror-unix"
    assert found.peer.median == 2.0
    assert found.limit.median == 0.5


def test_ratio_is_absent_without_anybody_to_compare_with() -> None:
    found = compared(repl=[100])
    assert found.limit is None
    assert found.peer is None


def test_row_without_ours_compares_nothing() -> None:
    run = run_of({"write-4k-32": {"limit": [1.0]}})
    assert row_comparisons(run, run.rows[0]) == []


@pytest.mark.parametrize("ratio", [1.1, 0.9])
def test_one_repetition_agrees_with_nothing(ratio: float) -> None:
    assert verdict(Spread.of_ratios([ratio])) is Verdict.SAME
