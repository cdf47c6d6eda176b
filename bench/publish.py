"""Publish a run: the results for users, with their chart, and the table of the project's targets.

The results go to `docs/performance.md` and the README. Only `bench/targets.md` shows the targets.
"""

from __future__ import annotations

import re
from pathlib import Path

from bench import plot, report, targets
from bench.cells import DISK_LOADS, SNAPSHOT_ROWS
from bench.contenders.ours import NO_COMMIT
from bench.markdown import table
from bench.results import Run
from bench.summary import Spread
from bench.targets import Over

# All four are relative to the repository's root.
PAGE = "docs/performance.md"
TARGETS_PAGE = "bench/targets.md"
CHART = "bench/figures/speed.svg"
README = "README.md"

#: The marks around the generated part of `PAGE` and of `TARGETS_PAGE`.
BEGIN = "<!-- measured: begin -->"
END = "<!-- measured: end -->"
_BETWEEN = re.compile(f"{re.escape(BEGIN)}\n.*{re.escape(END)}\n", re.DOTALL)

#: The first column's head in the README's table, by which the table is found.
README_TITLE = "Workload, with two replicas and TLS"
#: The heads of the columns that compare a contender, and of the one for a volume with a snapshot.
COMPARED_HEAD = "Speed | ÷ the C baseline | ÷ QEMU"
SNAPSHOT_HEAD = "Speed of first writes after a snapshot"
README_HEAD = f"{README_TITLE} | {COMPARED_HEAD} | {SNAPSHOT_HEAD}"
_README_TABLE = re.compile(rf"\| {re.escape(README_TITLE)} \|.*\n(\|.*\n)*")

#: Only writes are measured with TLS, because no read crosses the link between the nodes.
WRITE_ROWS = ("disk-write-4k-1", "disk-write-4k-32", "disk-flush", "disk-write-1m")
READ_ROWS = ("disk-read-4k-1", "disk-read-4k-32", "disk-read-1m")

#: The contenders in the chart, with their labels.
CHARTED = {
    "repl": "repl without TLS",
    "repl-tls": "repl with TLS (affects only writes)",
    "mirror-unix": "QEMU's mirror, without TLS",
}


class Doubtful(Exception):
    """The run must not be published. The message lists the reasons."""


def publish(run: Run, root: Path) -> None:
    """Write both pages, the chart and the README under `root`.

    Raises Doubtful or plot.NoMatplotlib, and then changes nothing.
    """
    if doubts := _doubts(run):
        raise Doubtful("\n".join(doubts))
    texts = {
        PAGE: _with_section(root, PAGE, _results(run)),
        TARGETS_PAGE: _with_section(root, TARGETS_PAGE, [_setting(run), "", *targets.shown(run)]),
        README: _with_readme_table(root, run),
    }
    plot.draw_comparison(_charted(run), list(CHARTED.values()), root / CHART)
    for name, text in texts.items():
        (root / name).write_text(text)


def _doubts(run: Run) -> list[str]:
    """Return the reasons not to publish the run."""
    doubts = [*report.differences(run), *run.doubts]
    answered = [answer.target for answer in targets.answers(run)]
    for target in targets.HEADLINE:
        if target not in answered:
            doubts.append(f"not measured: {target.workload}")
    for row in WRITE_ROWS:
        if run.cell(row, "repl-tls") is None:
            doubts.append(f"not measured with TLS: {row}")
        if run.cell(SNAPSHOT_ROWS[row], "repl-tls") is None:
            doubts.append(f"not measured after a snapshot: {row}")
    for row in DISK_LOADS:
        if run.cell(row, "mirror-unix") is None:
            doubts.append(f"not measured with QEMU: {row}")
    if not targets.twin_ratios(run):
        doubts.append("not measured: two identical contenders")
    if run.commit.endswith("+") or run.commit == NO_COMMIT:
        doubts.append(f"measured with files that are in no commit: {run.commit}")
    return doubts


def _with_section(root: Path, page: str, lines: list[str]) -> str:
    """Return the text of a page with these lines between its marks. Raises Doubtful."""
    section = "\n".join((BEGIN, "", *lines, "", END, ""))
    text, count = _BETWEEN.subn(lambda _: section, (root / page).read_text())
    if count != 1:
        raise Doubtful(f"{page} needs {BEGIN} and {END} once each")
    return text


def _with_readme_table(root: Path, run: Run) -> str:
    """Return the README's text with a new table. Raises Doubtful.

    It shows the figures with TLS, because the README's installation turns TLS on.
    """
    lines = []
    for row in WRITE_ROWS:
        over_baseline = _over(row, "repl-tls", "limit")
        of_baseline = _ratio(over_baseline, run).median
        of_qemu = _ratio(_over(row, "repl-tls", "mirror-unix"), run).median
        speed = over_baseline.own_speed(run)
        first_speed = _first_writes(row).own_speed(run)
        lines.append([_title(row), speed, f"{of_baseline:.2f}", f"{of_qemu:.2f}", first_speed])
    new_table = "\n".join([*table(lines, README_HEAD), ""])
    text, count = _README_TABLE.subn(lambda _: new_table, (root / README).read_text())
    if count != 1:
        raise Doubtful(f"{README} needs one table whose head begins with {README_TITLE}")
    return text


def _setting(run: Run) -> str:
    """Return a paragraph that says what was measured, and on which machine."""
    machine = run.machine
    return (
        f"`make bench-{run.suite}` measured commit {run.commit} in {run.repetitions} rounds, "
        f"on {machine.cpus} × {machine.cpu_model}, with Linux {machine.kernel} and "
        f"{machine.filesystem}. Other programs used {machine.busy_cpus} processors when it began."
    )


def _results(run: Run) -> list[str]:
    """Return the generated part of the users' page."""
    return [
        _setting(run),
        "",
        *_with_tls(run),
        "",
        *_without_tls(run),
        "",
        *_through_a_device(run),
        "",
        _uncertainty(run),
    ]


def _with_tls(run: Run) -> list[str]:
    """Return the table of the writes with TLS, without a snapshot and right after one."""
    lines = []
    for row in WRITE_ROWS:
        first = _first_writes(row)
        lines.append([*_compared(run, row, "repl-tls"), first.own_speed(run), _cell(first, run)])
    return table(lines, f"With TLS | {COMPARED_HEAD} | {SNAPSHOT_HEAD} | That ÷ the C baseline")


def _without_tls(run: Run) -> list[str]:
    """Return the table of all loads without TLS."""
    lines = [_compared(run, row, "repl") for row in (*WRITE_ROWS, *READ_ROWS)]
    return table(lines, f"Without TLS | {COMPARED_HEAD}")


def _compared(run: Run, row: str, contender: str) -> list[str]:
    """Return a row's title, a contender's speed, and its ratios to the two other programs."""
    over_baseline = _over(row, contender, "limit")
    over_qemu = _over(row, contender, "mirror-unix")
    speed = over_baseline.own_speed(run)
    return [_title(row), speed, _cell(over_baseline, run), _cell(over_qemu, run)]


def _through_a_device(run: Run) -> list[str]:
    """Return the table of the loads that use a block device instead of an NBD connection."""
    loads = [
        (_title(row), _over(row, "repl-fuse", "repl"), "repl over NBD")
        for row in ("disk-read-4k-1", "disk-read-4k-32")
    ]
    pgbench = _over("pgbench", "repl", "bare")
    loads.append(("PostgreSQL's pgbench", pgbench, "an unreplicated filesystem"))
    lines = [[title, over.own_speed(run), other, _cell(over, run)] for title, over, other in loads]
    return table(lines, "On a FUSE device, without TLS | Speed | Compared with | Ratio")


def _uncertainty(run: Run) -> str:
    """Return a paragraph that gives the error of the method, from the two identical contenders."""
    error = max(abs(ratio - 1) for ratio in targets.twin_ratios(run).values())
    return (
        "The run also measured a second, identical installation of repl. The medians of the two "
        f"differed by up to {error * 100:.0f} %, so a smaller difference may be noise."
    )


def _charted(run: Run) -> dict[str, dict[str, Spread]]:
    """Return each charted contender's ratio to the C baseline, by workload and then by label."""
    ratios: dict[str, dict[str, Spread]] = {}
    for row in (*WRITE_ROWS, *READ_ROWS):
        ratios[_title(row)] = {}
        for contender, label in CHARTED.items():
            if ratio := _over(row, contender, "limit").of(run):
                ratios[_title(row)][label] = ratio
    return ratios


def _title(row: str) -> str:
    title, _ = DISK_LOADS[row]
    return title


def _over(row: str, ours: str, theirs: str) -> Over:
    return Over((row, ours), (row, theirs))


def _first_writes(row: str) -> Over:
    """Return a row's load after a snapshot ÷ the C baseline, which keeps no snapshot."""
    return _over(SNAPSHOT_ROWS[row], "repl-tls", "limit")


def _ratio(over: Over, run: Run) -> Spread:
    """Return a ratio that must have been measured. Raises Doubtful."""
    ratio = over.of(run)
    if ratio is None:
        raise Doubtful(f"not measured in the same rounds: {over.ours} and {over.theirs}")
    return ratio


def _cell(over: Over, run: Run) -> str:
    """Return a ratio with its range, as a table shows it."""
    ratio = _ratio(over, run)
    if over.measures_fio(run):
        return f"{ratio}, limited by fio"
    return str(ratio)
