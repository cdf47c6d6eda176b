"""Runs as pictures: our speed over the limit's and the fastest other one's; costs as things grow.

Only the drawing is here; what is drawn comes from `summary`. matplotlib is in the `bench` extra.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path

from bench.results import Run
from bench.scale.tables import ScaleRun
from bench.summary import Comparison, comparisons

BAR_HEIGHT = 0.38
ROW_INCHES = 0.42
WIDTH_INCHES = 8.5
LIMIT_COLOUR, PEER_COLOUR = "#4477aa", "#cc6677"


#: What a volume is used for, one row each, fast or not: the plot in docs/performance.md.
HEADLINE = (
    "write-4k-1",
    "write-4k-4",
    "write-4k-32",
    "write-128k",
    "write-1m",
    "read-4k-1",
    "read-4k-32",
    "read-1m",
    "mix-4k-32",
    "flush-each",
    "flush-32",
    "cold",
)


class NoMatplotlib(Exception):
    """The pictures cannot be drawn here."""


def groups(run: Run) -> dict[str, list[Comparison]]:
    """Return what each picture shows: its name → rows that have somebody to be compared with."""
    replicated = {contender.key for contender in run.contenders if contender.replicated}
    shown = [each for each in comparisons(run) if each.limit or each.peer]
    return {
        name: chosen
        for name, chosen in (
            ("two-copies", [each for each in shown if each.contender in replicated]),
            ("one-copy", [each for each in shown if each.contender not in replicated]),
        )
        if chosen
    }


def label(found: Comparison) -> str:
    """Return what stands beside a pair of bars."""
    title = found.row.title.removesuffix(", one copy")
    return title if found.contender in ("repl", "repl-single") else f"{title} ({found.contender})"


def headline(run: Run) -> list[Comparison]:
    """Return the rows of the headline plot, in its order."""
    found = {each.row.key: each for each in comparisons(run) if each.contender == "repl"}
    return [found[key] for key in HEADLINE if key in found]


def draw(run: Run, path: Path) -> list[Path]:
    """Write one SVG for each group beside `path`; return them. Raises NoMatplotlib."""
    _prepare()
    written = []
    for name, found in groups(run).items():
        target = path.with_name(f"{path.stem}-{name}.svg")
        _draw_one(found, f"{run.suite}, commit {run.commit}: {name.replace('-', ' ')}", target)
        written.append(target)
    return written


def draw_headline(run: Run, target: Path) -> None:
    """Write the plot for docs/performance.md. Raises NoMatplotlib."""
    _prepare()
    title = f"Two copies on {run.machine.cpus} processors, commit {run.commit}"
    _draw_one(headline(run), title, target)


def curves(run: ScaleRun) -> dict[str, dict[str, float]]:
    """Return the µs of processor time for a write, by the title of each table that has them, and
    by its lines."""
    found = {
        table.title: {
            point.label: statistics.median(costs)
            for point in table.points
            if (costs := point.figures.get("CPU_us_per_op"))
        }
        for table in run.tables
    }
    return {title: curve for title, curve in found.items() if curve}


def draw_curves(run: ScaleRun, target: Path) -> None:
    """Write what a write costs as things grow, if that was measured. Raises NoMatplotlib."""
    if not (found := curves(run)):
        return
    _prepare()
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH_INCHES, 3), layout="constrained")
    (row,) = figure.subplots(1, len(found), sharey=True, squeeze=False)
    for axes, (title, curve) in zip(row, found.items(), strict=True):
        axes.bar_label(
            axes.bar(range(len(curve)), list(curve.values()), color=LIMIT_COLOUR),
            fmt="%.0f",
            fontsize=8,
        )
        axes.set_xticks(range(len(curve)), list(curve), fontsize=8, rotation=30)
        axes.set_title(title, fontsize=10)
        axes.spines[["top", "right"]].set_visible(False)
    row[0].set_ylabel("µs of processor time a write")
    figure.savefig(target, metadata={"Date": None})


def _prepare() -> None:
    try:
        import matplotlib
    except ImportError as error:
        raise NoMatplotlib("matplotlib is not installed: pip install '.[bench]'") from error
    matplotlib.use("svg")
    # Text stays text, and the same run gives the same file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "repl-nbd"})


def _draw_one(found: Sequence[Comparison], title: str, target: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH_INCHES, 1.4 + ROW_INCHES * len(found)), layout="constrained")
    axes = figure.add_subplot()
    for place, each in enumerate(found):
        bars = (
            (each.of_limit, place - BAR_HEIGHT / 2, LIMIT_COLOUR),
            (each.of_peer, place + BAR_HEIGHT / 2, PEER_COLOUR),
        )
        for ratio, height, colour in bars:
            if ratio is not None:
                axes.barh(height, ratio, BAR_HEIGHT, color=colour)
                axes.text(ratio, height, f" {ratio:.2f}", va="center", fontsize=8)
    axes.barh(0, 0, color=LIMIT_COLOUR, label="of the C limit")
    axes.barh(0, 0, color=PEER_COLOUR, label="of the fastest other one")
    axes.axvline(1.0, color="#888888", linewidth=0.8)
    axes.set_yticks(range(len(found)), [label(each) for each in found], fontsize=8)
    axes.invert_yaxis()
    axes.set_xlabel("our requests per second over theirs, median (more is better)")
    axes.set_title(title, fontsize=10)
    axes.legend(fontsize=8, frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(target, metadata={"Date": None})
