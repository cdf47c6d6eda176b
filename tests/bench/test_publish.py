"""Which runs may be published, and that the documents quote the published one."""

import pytest

from bench import plot, publish, targets
from bench.cells import QUICK
from bench.results import CopyCheck
from tests.bench.runs import run_of
from tests.support.daemon import ROOT

PAGE = f"before\n{publish.BEGIN}\nold\n{publish.END}\nafter\n"
README = f"before\n\n| {publish.README_HEAD} |\n|---|\n| old |\n\nafter\n"
RUN = run_of({row.key: {key: [100.0] for key in row.contenders} for row in QUICK.rows})
DIFFERING = CopyCheck(contender="repl", stage="disk", repetition=0, difference_offset=4096)


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(plot, "draw", lambda *_: None)
    path = tmp_path / publish.PAGE
    path.parent.mkdir()
    path.write_text(PAGE)
    (tmp_path / publish.README).write_text(README)
    return path


def test_quick_suite_replaces_the_table_with_every_headline_row(page, tmp_path):
    publish.publish(RUN, tmp_path)
    text = page.read_text()
    assert text.startswith("before\n")
    assert text.endswith("after\n")
    assert "\nold\n" not in text
    assert [row[0] for row in rows_in(text)] == [each.workload for each in targets.HEADLINE]
    assert "within a tenth of each other in every row" in text
    readme = (tmp_path / publish.README).read_text()
    assert [row[0] for row in rows_in(readme)] == [each.workload for each in targets.HEADLINE]
    assert readme.endswith("| 100/s | 1.00 × a bare filesystem |\n\nafter\n")


@pytest.mark.parametrize(
    "change",
    [{"checks": (DIFFERING,)}, {"cells": RUN.cells[1:]}, {"commit": "abc+"}, {"doubts": ("why",)}],
    ids=lambda change: next(iter(change)),
)
def test_doubtful_run_changes_nothing(page, tmp_path, change):
    with pytest.raises(publish.Doubtful):
        publish.publish(RUN.model_copy(update=change), tmp_path)
    assert page.read_text() == PAGE
    assert (tmp_path / publish.README).read_text() == README


def rows_in(text):
    return [line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| ")][1:]


def published_rows():
    return rows_in((ROOT / publish.PAGE).read_text().split(publish.BEGIN)[1].split(publish.END)[0])


def test_committed_table_has_every_target_as_it_is_now():
    wanted = [(each.workload, each.required) for each in targets.HEADLINE]
    assert [(row[0], row[4]) for row in published_rows()] == wanted


def test_readme_quotes_the_published_figures():
    published = {row[0]: [row[1], f"{row[3].split()[0]} ×{row[2][1:]}"] for row in published_rows()}
    quoted = [row for row in rows_in((ROOT / "README.md").read_text()) if row[0] in published]
    assert quoted
    assert all(row[1:] == published[row[0]] for row in quoted)
