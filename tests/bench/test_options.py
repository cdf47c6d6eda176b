"""Mistakes on the command line are told before anything is measured, and cost no results."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from bench import options, profiling
from bench.__main__ import main, with_contenders
from bench.cells import DISK_LOADS, QUICK, SNAPSHOT_ROWS


@pytest.mark.parametrize("command", ["run quick", "scale"])
@pytest.mark.parametrize(
    ("mistake", "said"),
    [
        ("--only (", "no regular expression"),
        ("--output /", "is a directory"),
        ("--output results.md", "has to end in .json"),
        ("--output /proc/results.json", "no file can be made"),
        ("--folder /proc", "no file can be made"),
    ],
)
def test_mistake_is_a_usage_error(command: str, mistake: str, said: str) -> None:
    result = CliRunner().invoke(main, f"{command} {mistake}")
    assert result.exit_code == 2
    assert said in result.output


def test_unknown_contender_is_refused_with_the_known_ones() -> None:
    result = CliRunner().invoke(main, ["run", "quick", "--contenders", "repl nobody"])
    assert result.exit_code == 2
    assert "no contender nobody; contenders are: repl " in result.output


def test_chosen_contenders_replace_those_of_each_row() -> None:
    suite = with_contenders(QUICK, ("repl-python", "limit"))
    assert [row.key for row in suite.rows] == [*DISK_LOADS, *SNAPSHOT_ROWS.values()]
    assert {row.contenders for row in suite.rows} == {("repl-python", "limit")}


def test_part_of_a_suite_does_not_replace_the_whole() -> None:
    assert options.results_path("full", is_part=True) != options.results_path("full")


@pytest.mark.parametrize("row", ["busy", "one-read-1m"])
def test_no_profile_is_taken_without_the_setting_of_its_row(row: str) -> None:
    result = CliRunner().invoke(profiling.main, [row])
    assert result.exit_code == 2
    assert "cannot be profiled" in result.output
