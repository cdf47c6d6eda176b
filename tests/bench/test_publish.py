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


def test_readme_gets_the_writes_with_tls(page, tmp_path):
    speeds = {"repl-tls": 50.0, "limit": 200.0, "mirror-unix": 40.0}
    cells = {
        row.key: {key: [speeds.get(key, 100.0)] for key in row.contenders} for row in QUICK.rows
    }
    publish.publish(run_of(cells), tmp_path)
    readme = (tmp_path / publish.README).read_text()
    assert readme.startswith("before\n")
    assert readme.endswith("|\n\nafter\n")
    rows = rows_in(readme)
    assert len(rows) == len(publish.README_ROWS)
    assert rows[0] == ["4 KiB random write, depth 1", "50/s", "0.25", "1.25"]


def test_run_without_tls_is_not_published(page, tmp_path):
    cells = tuple(cell for cell in RUN.cells if cell.contender != "repl-tls")
    with pytest.raises(publish.Doubtful, match="not measured with TLS"):
        publish.publish(RUN.model_copy(update={"cells": cells}), tmp_path)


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


def test_readme_quotes_the_published_ratios_with_tls():
    columns = [*targets.HEAD.split(" | "), *targets.BESIDE]
    published = {row[0]: dict(zip(columns, row, strict=True)) for row in published_rows()}
    readme = (ROOT / "README.md").read_text()
    quoted = [row for row in rows_in(readme) if row[0] in published]
    assert f"| {publish.README_TITLE} |" in readme
    assert len(quoted) == len(publish.README_ROWS)
    for row in quoted:
        figures = published[row[0]]
        assert row[-2:] == [figures["TLS ÷ the C baseline"], figures["TLS ÷ QEMU"]]
