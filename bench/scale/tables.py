"""The results of `make bench-scale` and `make bench-failover`, as JSON and as Markdown. Pure."""

from __future__ import annotations

import statistics
from pathlib import Path

from bench.markdown import table
from bench.results import Machine, Record, read


class Point(Record):
    """One line of a table: what was varied, and every sample of each figure (units in the name)."""

    label: str
    figures: dict[str, tuple[float, ...]]


class Table(Record):
    """One question, and its answers line by line."""

    key: str
    title: str
    #: What the first column holds.
    axis: str
    #: How it was measured, for whoever doubts a figure.
    method: str
    points: tuple[Point, ...]


class ScaleRun(Record):
    """Everything of one run."""

    commit: str
    started: str
    repetitions: int
    #: The length of a sample under load; 0 if each table has its own.
    runtime_s: int
    machine: Machine
    tables: tuple[Table, ...]
    #: What could not be measured, and why.
    breakages: tuple[str, ...] = ()


def load(path: Path) -> ScaleRun:
    """Read what a run left. Raises NoResults."""
    return read(ScaleRun, path)


def save(run: ScaleRun, path: Path) -> None:
    """Write a results file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(run.model_dump_json(indent=1) + "\n")


def shown(values: tuple[float, ...]) -> str:
    """Return the median with the lowest and the highest, as precise as its size deserves."""
    median, low, high = statistics.median(values), min(values), max(values)
    if low == high:
        return _figure(median)
    return f"{_figure(median)} ({_figure(low)} – {_figure(high)})"


def _figure(value: float) -> str:
    if value == 0 or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def heading(figure: str) -> str:
    """Return a figure's name as people read it: the unit stays last."""
    return figure.replace("_per_", "/").replace("_", " ")


def _sampled(repetitions: int) -> str:
    if repetitions == 1:
        return "Every figure is one sample"
    return f"Medians (lowest – highest) of {repetitions} samples"


def markdown(run: ScaleRun, title: str = "Scale") -> str:
    """Return the report; what broke comes before any figure."""
    length = f" of {run.runtime_s} s" if run.runtime_s else ""
    machine = run.machine
    lines = [
        f"# {title}, commit {run.commit}",
        "",
        f"{run.started}; {machine.cpus} × {machine.cpu_model}, Linux {machine.kernel}, Python "
        f"{machine.python}, {machine.fio}, {machine.filesystem}; processors busy "
        f"before: {machine.busy_cpus}. {_sampled(run.repetitions)}{length}, each on "
        "new processes and files.",
        "",
    ]
    lines += [f"- **Broke**: {text}" for text in run.breakages]
    for each in run.tables:
        names = list(dict.fromkeys(name for point in each.points for name in point.figures))
        head = " | ".join([each.axis, *map(heading, names)])
        body = [
            [point.label, *(shown(point.figures[n]) if n in point.figures else "" for n in names)]
            for point in each.points
        ]
        lines += [f"## {each.title}", "", each.method, "", *table(body, head), ""]
    return "\n".join(lines)
