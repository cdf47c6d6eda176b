"""Publish a run: its reports and plots, and the table of results in `docs/performance.md`.

A run is refused if there is any reason to doubt its figures.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import plot, report, targets
from bench.cells import FULL
from bench.contenders.ours import NO_COMMIT
from bench.results import Run
from bench.scale import measuring, tables
from bench.scale.tables import ScaleRun

#: Both are relative to the repository's root.
PAGE, FIGURES = "docs/performance.md", "bench/figures"
#: The marks around the generated part of `PAGE`.
BEGIN, END = "<!-- measured: begin -->", "<!-- measured: end -->"
_BETWEEN = re.compile(f"{re.escape(BEGIN)}\n.*{re.escape(END)}\n", re.DOTALL)


class Doubtful(Exception):
    """The runs must not be published. The message lists the reasons."""


def doubts(full: Run, scale: ScaleRun) -> list[str]:
    """Return the reasons not to publish these runs, one sentence each.

    A contender that failed is no such reason, because the reports begin by naming it.
    """
    answered = [answer.target for answer in targets.answers(full, scale)]
    return [
        *_gaps(full, scale),
        *report.differences(full),
        *full.doubts,
        *(
            report.busy_sentence(run.machine)
            for run in (full, scale)
            if run.machine.busy_cpus > report.BUSY_CPUS_MAX
        ),
        *(
            f"not measured: {target.workload}: {target.ratio}"
            for target in targets.TARGETS
            if target not in answered
        ),
    ]


def _gaps(full: Run, scale: ScaleRun) -> Iterator[str]:
    """Yield the missing parts of each suite, and the runs that used uncommitted files."""
    rows, keys = {row.key for row in full.rows}, {table.key for table in scale.tables}
    if missing := [row.key for row in FULL.rows if row.key not in rows]:
        yield f"only a part of make bench-full, without {', '.join(missing)}"
    if missing := [table.key for table in measuring.plan(1) if table.key not in keys]:
        yield f"only a part of make bench-scale, without {', '.join(missing)}"
    if full.runtime_s < FULL.runtime_s:
        yield f"samples of {full.runtime_s} s, shorter than those of make bench-full"
    for run in (full, scale):
        if run.commit.endswith("+") or run.commit == NO_COMMIT:
            yield f"measured with files that are in no commit: {run.commit}"


def section(full: Run, scale: ScaleRun) -> list[str]:
    """Return the generated lines of `PAGE`: commands and hardware, then the table of targets."""
    machine = full.machine
    return [
        f"`make bench-full` ({full.repetitions} × {full.runtime_s} s a cell, commit {full.commit}) "
        f"and `make bench-scale` ({scale.repetitions} × each figure, commit {scale.commit}) on "
        f"{machine.cpus} × {machine.cpu_model}, {machine.memory_bytes / (1 << 30):.0f} GiB, Linux "
        f"{machine.kernel}, Python {machine.python}: client and both nodes share the processors. "
        f"Every row is in [full.md](../{FIGURES}/full.md), "
        f"every table in [scale.md](../{FIGURES}/scale.md).",
        "",
        *targets.markdown(targets.answers(full, scale)),
    ]


def rewritten(page: str, lines: Sequence[str]) -> str:
    """Return `page` with `lines` between the two marks. Raises ValueError without them."""
    text = "\n".join((BEGIN, "", *lines, "", END, ""))
    new, count = _BETWEEN.subn(lambda _: text, page)
    if count != 1:
        raise ValueError(f"{PAGE} needs {BEGIN} and {END} once each")
    return new


def publish(full: Run, scale: ScaleRun, root: Path) -> None:
    """Write `PAGE` and `FIGURES` under `root`. Raises Doubtful or plot.NoMatplotlib."""
    if found := doubts(full, scale):
        raise Doubtful("\n".join(found))
    page, figures = root / PAGE, root / FIGURES
    text = rewritten(page.read_text(), section(full, scale))
    figures.mkdir(exist_ok=True)
    plot.draw(full, figures / "full.json")
    plot.draw_headline(full, figures / "speed.svg")
    plot.draw_curves(scale, figures / "scale.svg")
    (figures / "full.md").write_text(report.markdown(full))
    (figures / "scale.md").write_text(tables.markdown(scale))
    page.write_text(text)
