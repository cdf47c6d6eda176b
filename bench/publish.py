"""Publish a run: the table in `docs/performance.md`, and its plot."""

from __future__ import annotations

import re
from pathlib import Path

from bench import plot, report, targets
from bench.contenders.ours import NO_COMMIT
from bench.results import Run

#: Both are relative to the repository's root.
PAGE, PLOT = "docs/performance.md", "bench/figures/speed.svg"
#: The marks around the generated part of `PAGE`.
BEGIN, END = "<!-- measured: begin -->", "<!-- measured: end -->"
_BETWEEN = re.compile(f"{re.escape(BEGIN)}\n.*{re.escape(END)}\n", re.DOTALL)


class Doubtful(Exception):
    """The run must not be published. The message lists the reasons."""


def publish(run: Run, root: Path) -> None:
    """Write `PAGE` and `PLOT` under `root`. Raises Doubtful or plot.NoMatplotlib."""
    found = [answer for answer in targets.answers(run) if answer.target in targets.HEADLINE]
    answered = [answer.target for answer in found]
    doubts = [*report.differences(run), *run.doubts]
    doubts += [f"not measured: {t.workload}" for t in targets.HEADLINE if t not in answered]
    if run.commit.endswith("+") or run.commit == NO_COMMIT:
        doubts.append(f"measured with files that are in no commit: {run.commit}")
    machine = run.machine
    setting = (
        f"The suite `{run.suite}` measured this at commit {run.commit}, with {run.repetitions} "
        f"samples a figure, on {machine.cpus} × {machine.cpu_model}, Linux {machine.kernel} and "
        f"{machine.filesystem}. Other work used {machine.busy_cpus} processors when it began."
    )
    section = "\n".join((BEGIN, "", setting, "", *targets.markdown(found), "", END, ""))
    text, count = _BETWEEN.subn(lambda _: section, (root / PAGE).read_text())
    if count != 1:
        doubts.append(f"{PAGE} needs {BEGIN} and {END} once each")
    if doubts:
        raise Doubtful("\n".join(doubts))
    plot.draw(found, root / PLOT)
    (root / PAGE).write_text(text)
