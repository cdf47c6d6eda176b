"""Medians, ranges and ratios of a run. Pure; the only place that says what counts as a win."""

from __future__ import annotations

import enum
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bench.contender import Kind
from bench.results import Cell, RowFacts, Run, Sample

#: A smaller difference than this is none, unless every repetition shows one.
CLEAR_RATIO = 1.2
#: What each repetition has to show for that.
STEADY_RATIO = 1.05
#: Above this share of a processor fio itself is what is measured.
FIO_BUSY_SHARE = 0.9


@dataclass(frozen=True)
class Spread:
    """What samples say: their median, the lowest and the highest."""

    median: float
    low: float
    high: float

    def __str__(self) -> str:
        return f"{self.median:.2f} ({self.low:.2f} – {self.high:.2f})"

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        return cls(statistics.median(values), min(values), max(values))

    @classmethod
    def of_ratios(cls, values: Sequence[float]) -> Spread:
        """As `of`, with the two in the middle multiplied: the inverse of each ratio gives the
        inverse of the median."""
        middle = statistics.median_low(values) * statistics.median_high(values)
        return cls(math.sqrt(middle), min(values), max(values))


class Verdict(enum.Enum):
    """How one contender did beside another; the value is what a report says."""

    FASTER = "faster"
    SLOWER = "slower"
    SAME = "no clear difference"


def verdict(ratio: Spread) -> Verdict:
    """Judge a ratio of speeds: clear if its median is, or if several repetitions all agree."""
    repeated = ratio.low != ratio.high
    if (repeated and ratio.low > STEADY_RATIO) or ratio.median > CLEAR_RATIO:
        return Verdict.FASTER
    if (repeated and ratio.high < 1 / STEADY_RATIO) or ratio.median < 1 / CLEAR_RATIO:
        return Verdict.SLOWER
    return Verdict.SAME


def speed(sample: Sample) -> float:
    """What is compared: requests per second. In one row they are all of one size."""
    return sample.iops


def median_of(cell: Cell, value: Callable[[Sample], float]) -> float:
    """Return the median of one figure over a cell's samples."""
    return statistics.median(value(sample) for sample in cell.samples)


def measures_fio(cell: Cell) -> bool:
    """Whether the client was as busy as it can be, so that a faster server would show nothing."""
    return median_of(cell, lambda sample: sample.fio_cpu_share) > FIO_BUSY_SHARE


def spread(cell: Cell) -> Spread:
    """Return the spread of a cell's speed."""
    return Spread.of([speed(sample) for sample in cell.samples])


def ratio(ours: Cell, theirs: Cell, value: Callable[[Sample], float] = speed) -> Spread | None:
    """Return ours over theirs, repetition by repetition; None if they share none.

    A machine that others use too may be three times as fast a quarter of an hour later: a ratio of
    medians would compare its good minutes with its bad ones.
    """
    beside = {sample.repetition: value(sample) for sample in theirs.samples}
    found = [
        value(sample) / beside[sample.repetition]
        for sample in ours.samples
        if sample.repetition in beside
    ]
    return Spread.of_ratios(found) if found else None


@dataclass(frozen=True)
class Comparison:
    """A contender in a row, over the C baseline and over the fastest of the other projects."""

    row: RowFacts
    contender: str
    limit: Spread | None = None
    peer: Spread | None = None
    peer_key: str = ""


def row_comparisons(run: Run, row: RowFacts) -> list[Comparison]:
    """Compare each of our contenders in a row, and the C baseline with our rules' costs."""
    cells = {cell.contender: cell for cell in run.cells if cell.row == row.key}
    present: dict[Kind, list[str]] = {kind: [] for kind in Kind}
    for contender in run.contenders:
        if contender.key in cells:
            present[contender.kind].append(contender.key)
    found = []
    for key in (*present[Kind.OURS], *present[Kind.LIMIT_WITH_COSTS]):
        limits = [ratio(cells[key], cells[limit]) for limit in present[Kind.LIMIT]]
        peers = {peer: ratio(cells[key], cells[peer]) for peer in present[Kind.PEER]}
        over = {peer: spread for peer, spread in peers.items() if spread is not None}
        fastest = min(over, key=lambda peer: over[peer].median, default="")
        limit = limits[0] if limits else None
        found.append(Comparison(row, key, limit, over.get(fastest), fastest))
    return found
