"""Publish a run: the table in `docs/performance.md`, its plot, and the table in the README."""

from __future__ import annotations

import re
from pathlib import Path

from bench import plot, report, targets
from bench.cells import DISK_LOADS
from bench.contenders.ours import NO_COMMIT
from bench.markdown import table
from bench.results import Run

#: All are relative to the repository's root.
PAGE, PLOT, README = "docs/performance.md", "bench/figures/speed.svg", "README.md"
#: The marks around the generated part of `PAGE`.
BEGIN, END = "<!-- measured: begin -->", "<!-- measured: end -->"
_BETWEEN = re.compile(f"{re.escape(BEGIN)}\n.*{re.escape(END)}\n", re.DOTALL)
#: The first column's head in the README's table, by which the table is found.
README_TITLE = "Workload, with two replicas and TLS"
README_HEAD = f"{README_TITLE} | Speed | ÷ the C baseline | ÷ QEMU"
_README_TABLE = re.compile(rf"\| {re.escape(README_TITLE)} \|.*\n(\|.*\n)*")
#: The README shows the writes with TLS, because its installation turns TLS on. No read crosses it.
README_ROWS = ("disk-write-4k-1", "disk-write-4k-32", "disk-flush", "disk-write-1m")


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
    lines = []
    for row in README_ROWS:
        if line := _readme_line(row, run):
            lines.append(line)
        else:
            doubts.append(f"not measured with TLS: {row}")
    short = "\n".join([*table(lines, README_HEAD), ""])
    readme, count = _README_TABLE.subn(lambda _: short, (root / README).read_text())
    if count != 1:
        doubts.append(f"{README} needs one table whose head begins with {README_TITLE}")
    if doubts:
        raise Doubtful("\n".join(doubts))
    plot.draw(found, root / PLOT)
    (root / PAGE).write_text(text)
    (root / README).write_text(readme)


def _readme_line(row: str, run: Run) -> list[str] | None:
    """Return a row's speed with TLS and its two ratios; None if one was not measured."""
    over_baseline = targets.Over((row, "repl-tls"), (row, "limit"))
    of_baseline = over_baseline.of(run)
    of_qemu = targets.Over((row, "repl-tls"), (row, "mirror-unix")).of(run)
    if of_baseline is None or of_qemu is None:
        return None
    title, _ = DISK_LOADS[row]
    speed = over_baseline.own_speed(run)
    return [title, speed, f"{of_baseline.median:.2f}", f"{of_qemu.median:.2f}"]
