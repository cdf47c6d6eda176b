"""Which rows are drawn in which picture. The drawing itself needs the `bench` extra."""

from __future__ import annotations

from bench import plot
from bench.scale.tables import Point
from tests.bench.runs import run_of, scale_run_of


def test_rows_are_drawn_by_how_many_copies_they_keep() -> None:
    run = run_of(
        {
            "write-4k-32": {"repl": [100], "limit": [200]},
            "busy": {"repl": [100]},
            "one": {"repl-single": [10], "mirror-tcp": [5]},
        }
    )
    shown = plot.groups(run)
    assert [each.row.key for each in shown["two-copies"]] == ["write-4k-32"]
    assert [each.row.key for each in shown["one-copy"]] == ["one"]


def test_nothing_is_drawn_without_somebody_to_compare_with() -> None:
    assert plot.groups(run_of({"busy": {"repl": [100]}})) == {}


def test_curves_are_the_median_costs_of_tables_that_have_any() -> None:
    costs = Point(label="4", figures={"CPU_us_per_op": (30.0, 90.0, 40.0)})
    broken = Point(label="16", figures={})
    assert list(plot.curves(scale_run_of(costs, broken)).values()) == [{"4": 40.0}]
    assert plot.curves(scale_run_of(broken)) == {}
