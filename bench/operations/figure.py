"""One measured figure and its target."""

from __future__ import annotations

from dataclasses import dataclass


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
