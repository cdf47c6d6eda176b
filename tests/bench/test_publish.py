"""What may be shown of a run, and that the README keeps everything around it."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import plot, publish, targets
from bench.cells import FULL
from bench.results import CopyCheck, Run
from bench.scale import measuring
from bench.scale.tables import Point, ScaleRun
from bench.targets import Answer
from tests.bench.runs import MACHINE, run_of, scale_run_of
from tests.support.daemon import ROOT

README = f"before\n{publish.BEGIN}\nold\n{publish.END}\nafter\n"
SPIN_RATIO = "p50 of the limit's, with the spin"


def full_run() -> Run:
    run = run_of({row.key: {key: [100.0] for key in row.contenders} for row in FULL.rows})
    return run.model_copy(update={"runtime_s": FULL.runtime_s})


def scale_run() -> ScaleRun:
    point = Point(
        label="1 GiB", figures={"of_the_slowest": (0.8,), "beside_writes_of_idle": (0.2,)}
    )
    run = scale_run_of(point, key="resync")
    (table,) = run.tables
    others = [table.model_copy(update={"key": each.key}) for each in measuring.plan(1)]
    return run.model_copy(update={"tables": tuple(others)})


def test_sound_run_on_an_idle_machine_may_be_shown() -> None:
    assert publish.doubts(full_run(), scale_run()) == []


def test_differing_copies_busy_machine_and_missing_answers_are_refused(tmp_path: Path) -> None:
    differing = CopyCheck(contender="repl", stage="local", repetition=0, difference_offset=4096)
    busy = MACHINE.model_copy(update={"busy_cpus": 0.7})
    full = full_run().model_copy(update={"checks": (differing,), "machine": busy})
    (tmp_path / "README.md").write_text(README)
    with pytest.raises(publish.Doubtful) as refused:
        publish.publish(full, scale_run_of(), tmp_path)
    for reason in ("COPIES DIFFER", "0.7 processors busy", "not measured: resync beside writes"):
        assert reason in str(refused.value)
    assert (tmp_path / "README.md").read_text() == README


def test_part_of_a_suite_and_a_changed_tree_are_refused() -> None:
    """Else the tables that were not measured again would go from the repository."""
    full, scale = full_run(), scale_run()
    assert publish.doubts(
        full.model_copy(update={"rows": full.rows[1:], "runtime_s": 1}),
        scale.model_copy(update={"tables": scale.tables[1:], "commit": "abc1234+"}),
    ) == [
        f"only a part of make bench-full, without {full.rows[0].key}",
        f"only a part of make bench-scale, without {scale.tables[0].key}",
        "samples of 1 s, shorter than those of make bench-full",
        "measured with files that are in no commit: abc1234+",
    ]


def test_table_in_the_readme_replaces_the_one_before() -> None:
    section = publish.section(full_run(), scale_run())
    once = publish.rewritten(README, section)
    assert once.startswith("before\n")
    assert once.endswith("after\n")
    assert "old" not in once
    assert all(target.workload in once for target in targets.TARGETS)
    assert publish.rewritten(once, section) == once


def test_readme_without_marks_is_refused() -> None:
    with pytest.raises(ValueError, match="once each"):
        publish.rewritten("nothing here", [])


def test_every_headline_row_is_measured_beside_the_limit() -> None:
    shown = plot.headline(full_run())
    assert [each.row.key for each in shown] == list(plot.HEADLINE)
    assert all(each.limit for each in shown)


def table_in(text: str) -> list[list[str]]:
    return [line.split(" | ") for line in text.splitlines() if line.startswith("| ")][1:]


def test_committed_tables_answer_every_target_as_it_is_now() -> None:
    """What is wanted cannot change, and no row can go, without another look at the figures. A
    published run that is older than the spin needs a whole later table below it."""
    readme = (ROOT / "bench/README.md").read_text()
    published, below = readme.split(publish.BEGIN)[1].split(publish.END)
    wanted = table_in("\n".join(targets.markdown([Answer(each, 0.0) for each in targets.TARGETS])))
    tables = [(published, wanted)]
    if SPIN_RATIO not in published:
        later = below.split("\n### ")[1]
        tables = [(published, [row for row in wanted if row[1] != SPIN_RATIO]), (later, wanted)]
        reports = "".join(each.read_text() for each in ROOT.glob("bench/figures/busy-host*.md"))
        assert all(" | ".join(row) in reports for row in table_in(later))
    for text, expected in tables:
        found = table_in(text)
        assert [row[:4] for row in found] == [row[:4] for row in expected]
        assert all(float(measured.removesuffix(" (!)")) > 0 for *_, measured, _reached in found)
