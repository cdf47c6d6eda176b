"""The plots of a run: its ratios beside their targets, and the published comparison."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from bench.summary import Spread
from bench.targets import Answer

if TYPE_CHECKING:
    from matplotlib.figure import Figure

REACHED_COLOUR, MISSED_COLOUR = "#4477aa", "#cc6677"
#: The colours of the contenders in a comparison, in their order.
CONTENDER_COLOURS = ("#77aadd", "#eeaa66", "#cccccc")
#: The distance between two bars of one workload. Two workloads are 1 apart.
BAR_STEP = 0.27


class NoMatplotlib(Exception):
    """The plot cannot be drawn here."""


def draw(answers: Sequence[Answer], target: Path) -> None:
    """Write an SVG with one bar for each answer. Raises NoMatplotlib."""
    figure = _new_figure(1.0 + 0.42 * len(answers))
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
    _save(figure, target)


def draw_comparison(
    ratios: Mapping[str, Mapping[str, Spread]], contenders: Sequence[str], target: Path
) -> None:
    """Write an SVG with a group of bars for each workload. Raises NoMatplotlib.

    `ratios` has the ratios to the C baseline, by workload and then by contender.
    """
    figure = _new_figure(1.1 + 0.62 * len(ratios))
    axes = figure.add_subplot()
    colours = dict(zip(contenders, CONTENDER_COLOURS, strict=True))
    legend = {}
    for group, of_workload in enumerate(ratios.values()):
        first_place = group - BAR_STEP * (len(of_workload) - 1) / 2
        for number, (contender, ratio) in enumerate(of_workload.items()):
            place = first_place + number * BAR_STEP
            bars = axes.barh(place, ratio.median, BAR_STEP, color=colours[contender])
            legend[contender] = bars.patches[0]
            axes.hlines(place, ratio.low, ratio.high, color="#222222", linewidth=0.8)
            axes.text(0.01, place, f"{ratio.median:.2f}", va="center", fontsize=8)
    axes.axvline(1, color="#222222", linestyle="--", linewidth=0.8)
    axes.set_yticks(range(len(ratios)), list(ratios), fontsize=9)
    axes.invert_yaxis()
    axes.set_xlabel("Speed ÷ the C baseline: median and range. Longer is faster.")
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(
        list(legend.values()),
        list(legend),
        loc="outside upper center",
        ncols=len(legend),
        frameon=False,
        fontsize=9,
    )
    _save(figure, target)


def _new_figure(height_inches: float) -> Figure:
    """Return an empty figure. Raises NoMatplotlib."""
    try:
        import matplotlib
        from matplotlib.figure import Figure
    except ImportError as error:
        raise NoMatplotlib("matplotlib is not installed: pip install '.[bench]'") from error
    # Text stays text, and the same run gives the same file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "repl-nbd"})
    return Figure(figsize=(8.5, height_inches), layout="constrained")


def _save(figure: Figure, target: Path) -> None:
    figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)
