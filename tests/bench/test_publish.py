"""Which runs may be published, and that the documents quote the published one."""

import re

import pytest

from bench import plot, publish, targets
from bench.cells import QUICK, SNAPSHOT_ROWS
from bench.results import CopyCheck
from tests.bench.runs import run_of
from tests.support.daemon import ROOT

PAGE = f"before\n{publish.BEGIN}\nold\n{publish.END}\nafter\n"
README = f"before\n\n| {publish.README_HEAD} |\n|---|\n| old |\n\nafter\n"
RUN = run_of({row.key: {key: [100.0] for key in row.contenders} for row in QUICK.rows})
DIFFERING = CopyCheck(contender="repl", stage="disk", repetition=0, difference_offset=4096)


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(plot, "draw_comparison", lambda *_: None)
    path = tmp_path / publish.PAGE
    path.parent.mkdir()
    path.write_text(PAGE)
    (tmp_path / "bench").mkdir()
    (tmp_path / publish.TARGETS_PAGE).write_text(PAGE)
    (tmp_path / publish.README).write_text(README)
    return path


def run_with(speeds):
    """Return a quick run in which these contenders have these speeds, and all others 100."""
    return run_of(
        {row.key: {key: [speeds.get(key, 100.0)] for key in row.contenders} for row in QUICK.rows}
    )


def test_users_page_gets_the_speeds_and_ratios_with_and_without_tls(page, tmp_path):
    publish.publish(run_with({"repl-tls": 50.0, "limit": 200.0, "mirror-unix": 40.0}), tmp_path)
    rows = [row[1:4] for row in rows_in(page.read_text()) if row[0] == "4 KiB write and flush"]
    assert rows == [
        ["50/s", "0.25 (0.25 – 0.25)", "1.25 (1.25 – 1.25)"],
        ["100/s", "0.50 (0.50 – 0.50)", "2.50 (2.50 – 2.50)"],
    ]


def test_users_page_gives_the_difference_of_identical_contenders_as_noise(page, tmp_path):
    publish.publish(run_with({"repl-twin": 125.0}), tmp_path)
    assert "differed by up to 20 %" in page.read_text()


def test_users_page_names_no_target(page, tmp_path):
    publish.publish(RUN, tmp_path)
    assert not re.search(r"≥|required|\baim\b|twin", page.read_text(), re.IGNORECASE)


def test_chart_gets_each_contenders_ratio_to_the_c_baseline(page, tmp_path, monkeypatch):
    drawn = {}
    monkeypatch.setattr(plot, "draw_comparison", lambda ratios, *_: drawn.update(ratios))
    publish.publish(run_with({"repl-tls": 50.0, "limit": 200.0, "mirror-unix": 40.0}), tmp_path)
    medians = [ratio.median for ratio in drawn["4 KiB write and flush"].values()]
    assert medians == pytest.approx([0.5, 0.25, 0.2])


def test_page_of_the_targets_gets_every_headline_row(page, tmp_path):
    publish.publish(RUN, tmp_path)
    text = (tmp_path / publish.TARGETS_PAGE).read_text()
    assert text.startswith("before\n")
    assert text.endswith("after\n")
    assert "\nold\n" not in text
    assert [row[0] for row in rows_in(text)] == [each.workload for each in targets.HEADLINE]
    assert "within a tenth of each other in every row" in text


def test_readme_gets_the_writes_with_tls(page, tmp_path):
    publish.publish(run_with({"repl-tls": 50.0, "limit": 200.0, "mirror-unix": 40.0}), tmp_path)
    readme = (tmp_path / publish.README).read_text()
    assert readme.startswith("before\n")
    assert readme.endswith("|\n\nafter\n")
    rows = rows_in(readme)
    assert len(rows) == len(publish.WRITE_ROWS)
    assert rows[0][:4] == ["4 KiB random write, depth 1", "50/s", "0.25", "1.25"]


def test_snapshot_column_has_the_first_writes_of_the_same_load(page, tmp_path):
    speeds = {row.key: {key: [100.0] for key in row.contenders} for row in QUICK.rows}
    speeds[SNAPSHOT_ROWS["disk-flush"]] = {"repl-tls": [30.0], "limit": [120.0]}
    publish.publish(run_of(speeds), tmp_path)
    assert rows_in((tmp_path / publish.README).read_text())[2][4:] == ["30/s"]
    assert rows_in(page.read_text())[2][4:] == ["30/s", "0.25 (0.25 – 0.25)"]


def test_run_without_a_snapshot_is_not_published(page, tmp_path):
    cells = tuple(cell for cell in RUN.cells if cell.row not in SNAPSHOT_ROWS.values())
    with pytest.raises(publish.Doubtful, match="not measured after a snapshot"):
        publish.publish(RUN.model_copy(update={"cells": cells}), tmp_path)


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


def test_page_without_its_marks_keeps_the_other_pages_unchanged(page, tmp_path):
    (tmp_path / publish.TARGETS_PAGE).write_text("no marks\n")
    with pytest.raises(publish.Doubtful, match="once each"):
        publish.publish(RUN, tmp_path)
    assert page.read_text() == PAGE


def rows_in(text):
    return [line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| ")][1:]


def published_rows():
    text = (ROOT / publish.TARGETS_PAGE).read_text()
    return rows_in(text.split(publish.BEGIN)[1].split(publish.END)[0])


def test_committed_table_has_every_target_as_it_is_now():
    wanted = [(each.workload, each.required) for each in targets.HEADLINE]
    assert [(row[0], row[4]) for row in published_rows()] == wanted


def test_readme_quotes_the_published_ratios_with_tls():
    columns = [*targets.HEAD.split(" | "), *targets.BESIDE]
    published = {row[0]: dict(zip(columns, row, strict=True)) for row in published_rows()}
    readme = (ROOT / "README.md").read_text()
    quoted = [row for row in rows_in(readme) if row[0] in published]
    assert f"| {publish.README_TITLE} |" in readme
    assert len(quoted) == len(publish.WRITE_ROWS)
    for row in quoted:
        figures = published[row[0]]
        assert row[2:4] == [figures["TLS ÷ the C baseline"], figures["TLS ÷ QEMU"]]
