"""The targets: each can be missed, and one that was not measured says nothing."""

from __future__ import annotations

import pytest

from bench import targets
from bench.cells import DISK_LOADS, FULL, QUICK
from bench.scale.tables import Point, ScaleRun
from bench.summary import Spread
from bench.targets import TARGETS, Answer, Figure, Target
from tests.bench.runs import run_of, scale_run_of

#: Everything that any target compares, all equally fast.
ROWS = {row.key: {key: [100.0] for key in row.contenders} for row in (*FULL.rows, *QUICK.rows)}


def scale_run(**figures: float) -> ScaleRun:
    point = Point(label="1 GiB", figures={name: (value,) for name, value in figures.items()})
    return scale_run_of(point, key="resync")


def test_suites_and_scale_run_answer_every_target() -> None:
    found = targets.answers(run_of(ROWS), scale_run(of_a_stream=0.8, beside_writes_of_idle=0.2))
    assert [answer.target for answer in found] == list(TARGETS)


@pytest.mark.parametrize(
    ("at_most", "value", "reached"),
    [(False, 2, True), (False, 1.99, False), (True, 2, True), (True, 2.01, False)],
)
def test_target_is_reached_at_its_value(at_most: bool, value: float, reached: bool) -> None:
    answer = Answer(
        Target("work", "ratio", 2, Figure("t", "f"), at_most=at_most), Spread(value, 0, 9)
    )
    assert answer.reached is reached
    assert ("**no**" in targets.markdown([answer])[2]) is not reached


def test_speed_that_is_the_clients_own_is_marked() -> None:
    run = run_of({"disk-write-1m": {"repl": [60], "limit": [100]}})
    (answer,) = targets.answers(run)
    assert "0.60 (0.60 – 0.60) |" in targets.markdown([answer])[2]
    ours, theirs = run.cells
    busy = theirs.samples[0].model_copy(update={"fio_cpu_share": 0.95})
    cells = (ours, theirs.model_copy(update={"samples": (busy,)}))
    (answer,) = targets.answers(run.model_copy(update={"cells": cells}))
    assert "0.60) (!) |" in targets.markdown([answer])[2]


def test_table_has_the_medians_of_the_ratios_within_rounds() -> None:
    ours = [10, 200, 3000]
    others = {"limit": [20, 100, 6000], "mirror-unix": [5, 100, 9000], "repl-tls": [8, 40, 2400]}
    others["limit-rules"] = [18, 90, 6000]
    line = targets.shown(run_of({"disk-flush": {"repl": ours, "repl-twin": ours, **others}}))[2]
    assert line.endswith(
        "| 0.50 (0.50 – 2.00) | ≥ 0.8 | 0.95 | **no** | 2.00 | 0.90 | 0.40 | 0.40 | 1.00 |"
    )


@pytest.mark.parametrize(("ours", "agree"), [(89, False), (90, True), (110, True), (111, False)])
def test_row_whose_twins_are_more_than_a_tenth_apart_is_named(ours: int, agree: bool) -> None:
    speeds = {"a": {"repl": [ours], "repl-twin": [100]}, "b": {"repl": [1], "repl-twin": [1]}}
    verdict = targets.shown(run_of(speeds))[-1]
    assert ("in every row" in verdict, "row a" in verdict) == (agree, not agree)
    assert "row b" not in verdict


@pytest.mark.parametrize(("ahead", "verdict"), [(5, "**misses**"), (6, "reaches")])
def test_rows_ahead_of_qemu_are_counted(ahead: int, verdict: str) -> None:
    speeds = {
        row: {"repl": [101 if number < ahead else 100], "mirror-unix": [100]}
        for number, row in enumerate(DISK_LOADS)
    }
    assert f"in {ahead} of 7 rows, which {verdict} the" in targets.shown(run_of(speeds))[-1]


def test_rows_ahead_of_qemu_are_not_counted_in_a_part_of_the_suite() -> None:
    run = run_of({"disk-flush": {"repl": [2], "mirror-unix": [1]}})
    assert "QEMU" not in "".join(targets.shown(run))


def test_pgbench_is_reported_without_a_verdict() -> None:
    (answer,) = targets.answers(run_of({"pgbench": {"repl": [10], "bare": [100]}}))
    assert targets.markdown([answer])[2].endswith("| 0.10 (0.10 – 0.10) |  |  |  |")


def test_what_was_not_measured_answers_nothing() -> None:
    assert targets.answers(run_of({"write-4k-1": {"repl": [99]}}), scale_run()) == []


def test_target_whose_row_broke_is_named_and_one_of_another_suite_is_not() -> None:
    broken = run_of({"disk-write-1m": {"limit": [100], "mirror-tcp": [50]}})
    assert targets.unanswered(broken, scale_run(of_a_stream=1.0)) == [
        "NOT MEASURED: 1 MiB sequential write, depth 4: ÷ the C baseline",
        "NOT MEASURED: resync beside writes: rate of one without",
    ]
