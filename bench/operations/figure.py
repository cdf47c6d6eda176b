"""One measured figure and its target, and the table that shows them."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from bench import markdown


@dataclass(frozen=True)
class Figure:
    """The samples of one figure. `unit` is empty for a ratio."""

    name: str
    samples: list[float]
    unit: str = ""
    at_least: float | None = None
    at_most: float | None = None
    #: A further goal beyond the target.
    aim: float | None = None
    #: What helps to explain the figure.
    note: str = ""


def row(figure: Figure) -> list[str]:
    """Return a figure's name, target, median, range, and whether the median reaches the target."""
    median = statistics.median(figure.samples)
    unit = f" {figure.unit}".rstrip()
    target = ""
    reached = None
    if figure.at_least is not None:
        target = f"≥ {figure.at_least:g}{unit}"
        reached = median >= figure.at_least
    if figure.at_most is not None:
        target = f"≤ {figure.at_most:g}{unit}"
        reached = median <= figure.at_most
    if figure.at_least is not None and figure.at_most is not None:
        target = f"{figure.at_least:g} – {figure.at_most:g}{unit}"
        reached = figure.at_least <= median <= figure.at_most
    if figure.aim is not None:
        target += f", aim {figure.aim:g}{unit}"
    spread = f"{min(figure.samples):.3g} – {max(figure.samples):.3g}{unit}"
    word = {True: "yes", False: "**no**", None: ""}[reached]
    return [figure.name, target, f"{median:.3g}{unit}", spread, word]


def table(figures: Sequence[Figure]) -> str:
    """Return the figures as Markdown. The column for notes appears only if a figure has one."""
    head = "Figure | Target | Median | Range | Reached"
    if not any(figure.note for figure in figures):
        return "\n".join(markdown.table(map(row, figures), head))
    lines = ([*row(figure), figure.note] for figure in figures)
    return "\n".join(markdown.table(lines, f"{head} | Note"))
