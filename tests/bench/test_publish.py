"""Which runs may be published, and that the documents quote the published one."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from bench import plot, publish, report, targets
from bench.cells import FULL
from bench.results import CopyCheck, Run
from bench.scale import measuring
from bench.scale.tables import Point, ScaleRun
from bench.targets import Answer
from tests.bench.runs import MACHINE, run_of, scale_run_of
from tests.support.daemon import ROOT

PAGE = f"before\n{publish.BEGIN}\nold\n{publish.END}\nafter\n"
SPIN_RATIO = "p50 of the limit's, with the spin"
QUOTED_ROW = re.compile(r"^\| ([^|]+) \| ([\d,]+) (IOPS|MB/s) \|(.*)$", re.M)


def write_page(root):
    page = root / publish.PAGE
    page.parent.mkdir()
    page.write_text(PAGE)
    return page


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
    page = write_page(tmp_path)
    with pytest.raises(publish.Doubtful) as refused:
        publish.publish(full, scale_run_of(), tmp_path)
    for reason in ("COPIES DIFFER", "0.7 processors busy", "not measured: resync beside writes"):
        assert reason in str(refused.value)
    assert page.read_text() == PAGE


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


def test_table_in_the_page_replaces_the_one_before() -> None:
    section = publish.section(full_run(), scale_run())
    once = publish.rewritten(PAGE, section)
    assert once.startswith("before\n")
    assert once.endswith("after\n")
    assert "old" not in once
    assert all(target.workload in once for target in targets.TARGETS)
    assert publish.rewritten(once, section) == once


def test_page_without_marks_is_refused() -> None:
    with pytest.raises(ValueError, match="once each"):
        publish.rewritten("nothing here", [])


def test_every_headline_row_is_measured_beside_the_limit() -> None:
    shown = plot.headline(full_run())
    assert [each.row.key for each in shown] == list(plot.HEADLINE)
    assert all(each.limit for each in shown)


def table_in(text: str) -> list[list[str]]:
    return [line.split(" | ") for line in text.splitlines() if line.startswith("| ")][1:]


def test_committed_table_answers_every_target_as_it_is_now():
    """A target cannot change or go without a new look at the figures.

    If the published run predates busy polling, that target must have a row of its own below it.
    """
    published, below = (ROOT / publish.PAGE).read_text().split(publish.BEGIN)[1].split(publish.END)
    wanted = table_in("\n".join(targets.markdown([Answer(each, 0.0) for each in targets.TARGETS])))
    if SPIN_RATIO not in published:
        (spin,) = [row for row in wanted if row[1] == SPIN_RATIO]
        assert spin[:4] in [row[:4] for row in table_in(below)]
        wanted.remove(spin)
    found = table_in(published)
    assert [row[:4] for row in found] == [row[:4] for row in wanted]
    assert all(float(measured.removesuffix(" (!)")) > 0 for *_, measured, _reached in found)


@pytest.mark.parametrize("page", ["README.md", publish.PAGE])
def test_quoted_figures_are_those_of_the_published_report(page):
    """These tables are copied by hand, so a newly published run must not leave them behind."""
    full = (ROOT / publish.FIGURES / "full.md").read_text()
    sections = dict(section.split("\n", 1) for section in full.split("\n### ")[1:])
    quoted = QUOTED_ROW.findall((ROOT / page).read_text())
    assert quoted
    for workload, median, unit, ratios in quoted:
        section = sections[workload]
        assert f"| {unit}, median |" in section
        assert re.search(rf"^\| this project, two copies[^|]*\| {median} \|", section, re.M)
        if ratios:
            of_limit, of_fastest = ratios.strip(" |").split(" | ")
            assert re.search(rf"^repl: {of_limit} .* of the C limit; {of_fastest} ", section, re.M)


def test_publish_writes_the_page_and_the_figures_that_it_links_to(tmp_path, monkeypatch):
    for name in ("draw", "draw_headline", "draw_curves"):
        monkeypatch.setattr(plot, name, lambda *_: None)
    monkeypatch.setattr(report, "markdown", lambda _: "")
    (tmp_path / "bench").mkdir()
    page = write_page(tmp_path)
    publish.publish(full_run(), scale_run(), tmp_path)
    links = re.findall(r"\]\((.+?)\)", page.read_text())
    assert len(links) == 2
    assert all((page.parent / link).is_file() for link in links)
