"""The plot of a run: each measured ratio with its range, beside its target."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench.targets import Answer

REACHED_COLOUR, MISSED_COLOUR = "#4477aa", "#cc6677"


class NoMatplotlib(Exception):
    """The plot cannot be drawn here."""


def draw(answers: Sequence[Answer], target: Path) -> None:
    """Write an SVG with one bar for each answer. Raises NoMatplotlib."""
    try:
        import matplotlib
        from matplotlib.figure import Figure
    except ImportError as error:
        raise NoMatplotlib("matplotlib is not installed: pip install '.[bench]'") from error
    # Text stays text, and the same run gives the same file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "repl-nbd"})
    figure = Figure(figsize=(8.5, 1.0 + 0.42 * len(answers)), layout="constrained")
    axes = figure.add_subplot()
    for place, answer in enumerate(answers):
        ratio, colour = answer.value, REACHED_COLOUR if answer.reached else MISSED_COLOUR
        axes.barh(place, ratio.median, 0.6, color=colour)
        axes.hlines(place, ratio.low, ratio.high, color="#222222", linewidth=1)
        end = ratio.high
        if answer.target.must is not None:
            axes.plot(answer.target.must, place, "D", color="white", markeredgecolor="black")
            end = max(end, answer.target.must)
        axes.text(end, place, f"   {ratio.median:.2f}", va="center", fontsize=8)
    labels = [f"{each.target.workload}\n{each.target.ratio}" for each in answers]
    axes.set_yticks(range(len(answers)), labels, fontsize=8)
    axes.invert_yaxis()
    axes.set_xlabel("median ratio; the line is its range, the diamond its target")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)
