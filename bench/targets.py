"""What the project wants to reach, and what a run says to it: ratios, each taken within one run.

Pure. A target is a sentence that can be false: the report shows those that were missed as such.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from bench.markdown import table
from bench.results import Run, Sample
from bench.scale.tables import ScaleRun
from bench.summary import Comparison, measures_fio, ratio, row_comparisons, speed


def p50_us(sample: Sample) -> float:
    return sample.p50_us


def p99_us(sample: Sample) -> float:
    return sample.p99_us


def cpu_us(sample: Sample) -> float:
    return sample.cpu_us_per_op


@dataclass(frozen=True)
class Over:
    """The ratio of two cells; each is (row, contender)."""

    ours: tuple[str, str]
    theirs: tuple[str, str]
    value: Callable[[Sample], float] = speed

    @property
    def rows(self) -> set[str]:
        return {self.ours[0], self.theirs[0]}

    def of(self, run: Run) -> float | None:
        """Return the ratio; None if one of them was not measured."""
        ours, theirs = run.cell(*self.ours), run.cell(*self.theirs)
        if ours is None or theirs is None or (found := ratio(ours, theirs, self.value)) is None:
            return None
        return found.median

    def measures_fio(self, run: Run) -> bool:
        """Whether it compares speeds of which one is the client's own."""
        cells = (run.cell(*self.ours), run.cell(*self.theirs))
        return self.value is speed and any(cell and measures_fio(cell) for cell in cells)


@dataclass(frozen=True)
class OverFastest:
    """Our requests per second over those of the fastest other project's program in the row."""

    row: str
    ours: str

    @property
    def rows(self) -> set[str]:
        return {self.row}

    def of(self, run: Run) -> float | None:
        """Return the ratio; None if it was not measured."""
        found = self._comparison(run)
        return found.of_peer if found else None

    def measures_fio(self, run: Run) -> bool:
        """Whether one of the two was as fast as the client can be."""
        found = self._comparison(run)
        cells = [run.cell(self.row, key) for key in (self.ours, found.peer_key)] if found else []
        return any(cell and measures_fio(cell) for cell in cells)

    def _comparison(self, run: Run) -> Comparison | None:
        of_row = (
            each for row in run.rows if row.key == self.row for each in row_comparisons(run, row)
        )
        return next((each for each in of_row if each.contender == self.ours), None)


@dataclass(frozen=True)
class Figure:
    """The median of a figure in the first line of a scale table."""

    table: str
    name: str

    def of(self, run: ScaleRun) -> float | None:
        """Return the median; None if it was not measured."""
        for each in run.tables:
            if each.key == self.table and (values := each.points[0].figures.get(self.name)):
                return statistics.median(values)
        return None


@dataclass(frozen=True)
class Target:
    """A ratio that is to be at least `must`, or at most where less is better."""

    workload: str
    #: What is compared with what.
    ratio: str
    must: float
    asked: Over | OverFastest | Figure
    #: What would be good; nobody calls it missed.
    aim: float | None = None
    at_most: bool = False

    def reached(self, value: float) -> bool:
        return value <= self.must if self.at_most else value >= self.must


@dataclass(frozen=True)
class Answer:
    """A target and what was measured."""

    target: Target
    value: float
    measures_fio: bool = False

    @property
    def reached(self) -> bool:
        return self.target.reached(self.value)

    def __str__(self) -> str:
        target = self.target
        bound = "at most" if target.at_most else "at least"
        word = "reached" if self.reached else "NOT REACHED"
        return (
            f"{target.workload}: {target.ratio}: {self.value:.2f}, "
            f"wanted {bound} {target.must:g}: {word}"
        )


def _write(
    workload: str, row: str, musts: tuple[float, float], peer_must: float
) -> tuple[Target, Target]:
    """Return the targets of a write into two copies; `musts`: what must be, what is aimed at."""
    must, aim = musts
    return (
        Target(workload, "IOPS of the limit's", must, Over((row, "repl"), (row, "limit")), aim=aim),
        Target(workload, "IOPS of the fastest other's", peer_must, OverFastest(row, "repl")),
    )


def _read(workload: str, row: str, musts: tuple[float, float]) -> tuple[Target, Target]:
    """Return the targets of a read, for which no second copy is needed."""
    ours, (must, aim) = (row, "repl-single"), musts
    return (
        Target(workload, "IOPS of the limit's", must, Over(ours, (row, "limit-single")), aim=aim),
        Target(workload, "IOPS of nbdkit's", 1, Over(ours, (row, "nbdkit"))),
    )


_WRITES = "replicated 4 KiB random write, depth 32"
_INTERPRETED = Over(("write-4k-32", "repl-interpreted"), ("write-4k-32", "limit"))
_SINGLE = "replicated 4 KiB random write, depth 1, pinned"
_PINNED = ("write-4k-1-pinned", "repl"), ("write-4k-1-pinned", "limit")
_ASLEEP = Over(("write-4k-1-pinned", "repl-no-spin"), _PINNED[1], p50_us)
_READS = "4 KiB random read, depth 32, one copy"
_READ_CPU = Over(("one-read-4k-32", "repl-single"), ("one-read-4k-32", "nbdkit"), cpu_us)
#: The same load on the same volume soon after it; `write-4k-32` meets that new, and is quicker.
_BUSY = Over(("busy", "repl"), ("tls-peer", "repl"), p99_us)
_BESIDE = "during a resync, depth 32"
_DURING = ("resync", "repl"), ("resynced", "repl")

TARGETS = (
    *_write(_WRITES, "write-4k-32", (0.65, 0.8), 2.5),
    Target(_WRITES, "IOPS of the limit's, not compiled", 0.5, _INTERPRETED),
    Target(_SINGLE, "p50 of the limit's", 1.5, _ASLEEP, aim=1.0, at_most=True),
    Target(_SINGLE, "p50 of the limit's, with the spin", 1.25, Over(*_PINNED, p50_us), 1.0, True),
    Target(_SINGLE, "IOPS of the fastest other's", 1.3, OverFastest(_PINNED[0][0], "repl")),
    *_write("replicated 128 KiB sequential write", "write-128k", (0.8, 0.95), 3),
    *_write("replicated 1 MiB sequential write", "write-1m", (0.7, 0.9), 1.8),
    *_read(_READS, "one-read-4k-32", (0.65, 0.85)),
    Target(_READS, "CPU per operation of nbdkit's", 1, _READ_CPU, at_most=True),
    *_read("1 MiB sequential read, one copy", "one-read-1m", (0.9, 1.5)),
    Target("busy control plane, depth 32", "p99 of the idle one's", 1.5, _BUSY, 1.1, True),
    Target(_BESIDE, "IOPS of those after it", 0.5, Over(*_DURING), aim=0.8),
    Target(_BESIDE, "p99 of that after it", 3, Over(*_DURING, p99_us), 1.5, True),
    Target(
        "resync beside writes",
        "rate of one without",
        0.1,
        Figure("resync", "beside_writes_of_idle"),
    ),
    Target(
        "resync, no application",
        "rate of the slowest of link, synced write, limit",
        0.7,
        Figure("resync", "of_the_slowest"),
        aim=0.9,
    ),
)


def _value(target: Target, run: Run | None, scale: ScaleRun | None) -> float | None:
    if isinstance(target.asked, Figure):
        return target.asked.of(scale) if scale else None
    return target.asked.of(run) if run else None


def _measures_fio(target: Target, run: Run | None) -> bool:
    if run is None or isinstance(target.asked, Figure):
        return False
    return target.asked.measures_fio(run)


def answers(run: Run | None = None, scale: ScaleRun | None = None) -> list[Answer]:
    """Return the targets that these runs say something to."""
    return [
        Answer(target, value, _measures_fio(target, run))
        for target in TARGETS
        if (value := _value(target, run, scale)) is not None
    ]


def unanswered(run: Run | None = None, scale: ScaleRun | None = None) -> list[str]:
    """Return the targets whose rows or table were run without an answer, one sentence each."""
    rows = {row.key for row in run.rows} if run else set()
    keys = {table.key for table in scale.tables} if scale else set()
    return [
        f"NOT MEASURED: {target.workload}: {target.ratio}"
        for target in TARGETS
        if _value(target, run, scale) is None
        and (
            target.asked.table in keys
            if isinstance(target.asked, Figure)
            else target.asked.rows <= rows
        )
    ]


def markdown(found: Iterable[Answer]) -> list[str]:
    """Return the table of what was measured beside what is wanted."""
    return table(map(_line, found), "workload | ratio | must | aim | measured | reached")


def _line(answer: Answer) -> Sequence[str]:
    target = answer.target
    sign = "≤" if target.at_most else "≥"
    return (
        target.workload,
        target.ratio,
        f"{sign} {target.must:g}",
        "" if target.aim is None else f"{target.aim:g}",
        f"{answer.value:.2f}{' (!)' if answer.measures_fio else ''}",
        "yes" if answer.reached else "**no**",
    )
