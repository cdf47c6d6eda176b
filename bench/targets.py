"""What the project wants to reach, and what a run says to it: ratios, each taken within one run.

Pure. A target is a sentence that can be false: the report shows those that were missed as such.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from bench.cells import DISK_LOADS
from bench.markdown import table
from bench.results import Run, Sample
from bench.scale.tables import ScaleRun
from bench.summary import Spread, measures_fio, median_of, ratio, speed

#: How far the ratio of two identical contenders may be from 1.
TWINS_APART_MAX = 0.1
#: In how many of the rows of `DISK_LOADS` we must be faster than QEMU. The aim is all of them.
AHEAD_OF_QEMU_MIN = 6
HEAD = "Workload | Ours | Ratio | Median (range) | Required | Aim | Reached"
#: The further columns of the published table: which two contenders of a row each compares.
BESIDE = {
    "÷ QEMU": ("repl", "mirror-unix"),
    "Our rules in C ÷ the C baseline": ("limit-rules", "limit"),
    "TLS ÷ the C baseline": ("repl-tls", "limit"),
    "TLS ÷ QEMU": ("repl-tls", "mirror-unix"),
    "÷ its twin": ("repl", "repl-twin"),
}


def p99_us(sample: Sample) -> float:
    return sample.p99_us


@dataclass(frozen=True)
class Over:
    """The ratio of two cells; each is (row, contender)."""

    ours: tuple[str, str]
    theirs: tuple[str, str]
    value: Callable[[Sample], float] = speed

    @property
    def rows(self) -> set[str]:
        return {self.ours[0], self.theirs[0]}

    @property
    def contenders(self) -> set[str]:
        return {self.ours[1], self.theirs[1]}

    def of(self, run: Run) -> Spread | None:
        """Return the ratio; None if one of them was not measured."""
        ours, theirs = run.cell(*self.ours), run.cell(*self.theirs)
        return ratio(ours, theirs, self.value) if ours and theirs else None

    def own_speed(self, run: Run) -> str:
        """Return our median speed with its unit."""
        cell, (row,) = run.cell(*self.ours), [row for row in run.rows if row.key == self.ours[0]]
        assert cell is not None
        if self.value is p99_us:
            return f"{median_of(cell, p99_us) / 1000:.1f} ms"
        if row.in_megabytes:
            return f"{median_of(cell, lambda sample: sample.bytes_per_s) / 1e6:,.0f} MB/s"
        return f"{median_of(cell, speed):,.0f}/s"

    def measures_fio(self, run: Run) -> bool:
        """Whether it compares speeds of which one is the client's own."""
        cells = (run.cell(*self.ours), run.cell(*self.theirs))
        return self.value is speed and any(cell and measures_fio(cell) for cell in cells)


@dataclass(frozen=True)
class Figure:
    """A figure in the first line of a scale table."""

    table: str
    name: str

    def of(self, run: ScaleRun) -> Spread | None:
        """Return the figure; None if it was not measured."""
        for each in run.tables:
            if each.key == self.table and (values := each.points[0].figures.get(self.name)):
                return Spread.of(values)
        return None


@dataclass(frozen=True)
class Target:
    """A ratio that is to be at least `must`, or at most where less is better.

    Without a `must`, the ratio is only reported.
    """

    workload: str
    #: What is compared with what.
    ratio: str
    must: float | None
    asked: Over | Figure
    #: What would be good; nobody calls it missed.
    aim: float | None = None
    at_most: bool = False

    @property
    def required(self) -> str:
        """The required value as a table shows it."""
        if self.must is None:
            return ""
        return f"{'≤' if self.at_most else '≥'} {self.must:g}"

    def reached(self, value: float) -> bool:
        if self.must is None:
            return True
        return value <= self.must if self.at_most else value >= self.must


@dataclass(frozen=True)
class Answer:
    """A target and what was measured."""

    target: Target
    value: Spread
    own_speed: str = ""
    measures_fio: bool = False

    @property
    def reached(self) -> bool:
        return self.target.reached(self.value.median)


def _of_limit(row: str, must: float, aim: float) -> Target:
    asked = Over((row, "repl"), (row, "limit"))
    return Target(DISK_LOADS[row][0], "÷ the C baseline", must, asked, aim)


def _of_nbd(row: str) -> Target:
    asked = Over((row, "repl-fuse"), (row, "repl"))
    return Target(f"{DISK_LOADS[row][0]}, through `fuse`", "÷ NBD", 0.65, asked, 0.85)


#: The same load on the same volume soon after it; `write-4k-32` meets that new, and is quicker.
_BUSY = Over(("busy", "repl"), ("tls-peer", "repl"), p99_us)
_BESIDE = "during a resync, depth 32"
_DURING = ("resync", "repl"), ("resynced", "repl")
_PGBENCH = Over(("pgbench", "repl"), ("pgbench", "bare"))

#: The published table: what `make bench-quick` measures.
HEADLINE = (
    _of_limit("disk-write-4k-1", 0.65, 0.8),
    _of_limit("disk-write-4k-32", 0.8, 0.95),
    _of_limit("disk-read-4k-1", 0.78, 0.9),
    _of_limit("disk-read-4k-32", 0.8, 0.95),
    _of_limit("disk-flush", 0.8, 0.95),
    _of_limit("disk-write-1m", 0.9, 1),
    _of_limit("disk-read-1m", 0.9, 1),
    _of_nbd("disk-read-4k-1"),
    _of_nbd("disk-read-4k-32"),
    # The device path and the shared disk set this figure, and not the daemon.
    Target("pgbench on a mounted volume", "÷ a bare filesystem", None, _PGBENCH),
)
TARGETS = (
    *HEADLINE,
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
        "A resync with no client", "÷ a replicated stream", 0.7, Figure("resync", "of_a_stream"), 1
    ),
)


def _answer(target: Target, run: Run | None, scale: ScaleRun | None) -> Answer | None:
    asked = target.asked
    if isinstance(asked, Figure):
        return Answer(target, value) if scale and (value := asked.of(scale)) else None
    if run is None or (value := asked.of(run)) is None:
        return None
    return Answer(target, value, asked.own_speed(run), asked.measures_fio(run))


def answers(run: Run | None = None, scale: ScaleRun | None = None) -> list[Answer]:
    """Return the targets that these runs have measured."""
    return [answer for target in TARGETS if (answer := _answer(target, run, scale))]


def unanswered(run: Run | None = None, scale: ScaleRun | None = None) -> list[str]:
    """Return the targets whose rows or table were run without an answer, one sentence each."""
    rows = {row.key for row in run.rows} if run else set()
    entered = {contender.key for contender in run.contenders} if run else set()
    keys = {table.key for table in scale.tables} if scale else set()
    return [
        f"NOT MEASURED: {target.workload}: {target.ratio}"
        for target in TARGETS
        if _answer(target, run, scale) is None
        and (
            target.asked.table in keys
            if isinstance(target.asked, Figure)
            else target.asked.rows <= rows and target.asked.contenders <= entered
        )
    ]


def shown(run: Run, scale: ScaleRun | None = None) -> list[str]:
    """Return the table of a run's targets. With twins, add the further columns and a verdict."""
    found = answers(run, scale)
    if not (twins := twin_ratios(run)):
        return [*markdown(found), *_ahead_of_qemu(run)]
    lines = ([*_line(answer), *_beside(answer.target, run)] for answer in found)
    apart = [
        f"{title} ({value:.2f})"
        for title, value in twins.items()
        if round(abs(value - 1), 2) > TWINS_APART_MAX
    ]
    verdict = (
        f"**not** within a tenth of each other, so these rows are uncertain: {'; '.join(apart)}"
        if apart
        else "within a tenth of each other in every row"
    )
    head = " | ".join((HEAD, *BESIDE))
    return [
        *table(lines, head),
        *_ahead_of_qemu(run),
        "",
        f"Two identical contenders came out {verdict}.",
    ]


def _ahead_of_qemu(run: Run) -> list[str]:
    """Return a paragraph that counts the rows in which we are faster. It needs all the rows."""
    ahead = 0
    for row in DISK_LOADS:
        spread = Over((row, "repl"), (row, "mirror-unix")).of(run)
        if spread is None:
            return []
        if spread.median > 1:
            ahead += 1
    verdict = "reaches" if ahead >= AHEAD_OF_QEMU_MIN else "**misses**"
    return [
        "",
        f"We are ahead of QEMU in {ahead} of {len(DISK_LOADS)} rows, which {verdict} the required "
        f"{AHEAD_OF_QEMU_MIN}. The aim is {len(DISK_LOADS)}.",
    ]


def twin_ratios(run: Run) -> dict[str, float]:
    """Return the median ratio of the two identical contenders, by the title of a row."""
    found = {row.title: Over((row.key, "repl"), (row.key, "repl-twin")).of(run) for row in run.rows}
    return {title: spread.median for title, spread in found.items() if spread}


def _beside(target: Target, run: Run) -> list[str]:
    if isinstance(target.asked, Figure) or target.asked.ours[1] != "repl":
        return [""] * len(BESIDE)
    row = target.asked.ours[0]
    found = (Over((row, one), (row, other)).of(run) for one, other in BESIDE.values())
    return [f"{spread.median:.2f}" if spread else "" for spread in found]


def markdown(found: Iterable[Answer]) -> list[str]:
    """Return the table of what was measured beside what is wanted."""
    return table(map(_line, found), HEAD)


def _line(answer: Answer) -> tuple[str, ...]:
    target = answer.target
    verdict = "yes" if answer.reached else "**no**"
    return (
        target.workload,
        answer.own_speed,
        target.ratio,
        f"{answer.value}{' (!)' if answer.measures_fio else ''}",
        target.required,
        "" if target.aim is None else f"{target.aim:g}",
        "" if target.must is None else verdict,
    )
