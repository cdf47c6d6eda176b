"""Comparing two commits: rows and verdicts."""

from __future__ import annotations

import click
import pytest

from bench.compare import AFTER, BEFORE, changes, suite_of
from bench.results import Cell
from bench.summary import Verdict
from tests.bench.runs import sample


def cell(row: str, contender: str, *speeds: float) -> Cell:
    samples = tuple(sample(speed, repetition) for repetition, speed in enumerate(speeds))
    return Cell(row=row, contender=contender, samples=samples)


def test_rows_are_taken_from_the_full_suite_for_both_sides() -> None:
    suite = suite_of("write-4k-32 read-4k-1", 3, 2)
    assert [row.key for row in suite.rows] == ["write-4k-32", "read-4k-1"]
    assert all(row.contenders == (BEFORE, AFTER) for row in suite.rows)


@pytest.mark.parametrize("key", ["nothing", "one-write-4k-1", ""])
def test_row_without_a_pair_of_ours_is_refused(key: str) -> None:
    with pytest.raises(click.UsageError, match=f"no row {key}"):
        suite_of(key, 3, 2)


def test_change_is_judged_from_before_to_after() -> None:
    suite = suite_of("write-4k-1 write-4k-32 read-4k-1", 3, 2)
    cells = (
        cell("write-4k-1", BEFORE, 100, 110, 120),
        cell("write-4k-1", AFTER, 50, 55, 60),
        cell("write-4k-32", BEFORE, 100, 110, 120),
        cell("write-4k-32", AFTER, 103, 121, 130),
        cell("read-4k-1", BEFORE, 100),
    )
    found = changes(suite, cells)
    assert [(each.row.key, each.verdict) for each in found] == [
        ("write-4k-1", Verdict.SLOWER),
        ("write-4k-32", Verdict.SAME),
    ]
    assert "110 (100 – 120) → 55 (50 – 60) IOPS  0.50 ×  slower" in str(found[0])
