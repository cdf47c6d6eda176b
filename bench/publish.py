"""Publish a run: the table in `docs/performance.md`, its plot, and the table in the README."""

from __future__ import annotations

import re
from pathlib import Path

from bench import plot, report, targets
from bench.contenders.ours import NO_COMMIT
from bench.markdown import table
from bench.results import Run

#: All are relative to the repository's root.
PAGE, PLOT, README = "docs/performance.md", "bench/figures/speed.svg", "README.md"
#: The marks around the generated part of `PAGE`.
BEGIN, END = "<!-- measured: begin -->", "<!-- measured: end -->"
_BETWEEN = re.compile(f"{re.escape(BEGIN)}\n.*{re.escape(END)}\n", re.DOTALL)
#: The head of the README's table, by which it is found.
README_HEAD = "Workload, on the disk, with two replicas | Median | Ratio"
_README_TABLE = re.compile(rf"\| {re.escape(README_HEAD)} \|\n(\|.*\n)*")


class Doubtful(Exception):
    """The run must not be published. The message lists the reasons."""


def publish(run: Run, root: Path) -> None:
    """Write `PAGE`, `PLOT` and `README` under `root`. Raises Doubtful or plot.NoMatplotlib."""
    found = [answer for answer in targets.answers(run) if answer.target in targets.HEADLINE]
    answered = [answer.target for answer in found]
    doubts = [*report.differences(run), *run.doubts]
    doubts += [f"not measured: {t.workload}" for t in targets.HEADLINE if t not in answered]
    if not targets.twin_ratios(run):
        doubts.append("not measured: two identical contenders")
    if run.commit.endswith("+") or run.commit == NO_COMMIT:
        doubts.append(f"measured with files that are in no commit: {run.commit}")
    machine = run.machine
    setting = (
        f"The suite `{run.suite}` measured this at commit {run.commit}, with {run.repetitions} "
        f"rounds of {run.runtime_s:g} s a sample, on {machine.cpus} × {machine.cpu_model}, "
        f"Linux {machine.kernel} and {machine.filesystem}. "
        f"Other work used {machine.busy_cpus} processors when it began."
    )
    section = "\n".join((BEGIN, "", setting, "", *targets.shown(run), "", END, ""))
    text, count = _BETWEEN.subn(lambda _: section, (root / PAGE).read_text())
    if count != 1:
        doubts.append(f"{PAGE} needs {BEGIN} and {END} once each")
    short = "\n".join([*table(map(_readme_line, found), README_HEAD), ""])
    readme, count = _README_TABLE.subn(lambda _: short, (root / README).read_text())
    if count != 1:
        doubts.append(f"{README} needs one table with the head {README_HEAD}")
    if doubts:
        raise Doubtful("\n".join(doubts))
    plot.draw(found, root / PLOT)
    (root / PAGE).write_text(text)
    (root / README).write_text(readme)


def _readme_line(answer: targets.Answer) -> list[str]:
    other = answer.target.ratio.removeprefix("÷ ")
    return [answer.target.workload, answer.own_speed, f"{answer.value.median:.2f} × {other}"]
