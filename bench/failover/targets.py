"""The targets of automatic failover, beside what a run has measured. Pure."""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from bench.failover import crashes, sickness, three_replicas
from bench.failover.plan import DEFAULT_LEASE, DEFAULT_TOKEN, SHORT_LEASE_S, SHORT_TOKEN, cut_label
from bench.markdown import table
from bench.scale.tables import Point, ScaleRun
from repl.core.model.failover import LEASE_DEFAULT_S

#: A shorter run on a saturated machine can miss its targets, but cannot reach them.
SATURATED_S = 600


@dataclass(frozen=True)
class Bound:
    """An upper bound on one figure of one line of a table."""

    title: str
    key: str
    label: str
    figure: str
    at_most: float
    #: For a figure whose samples are mostly noise. Otherwise every sample must keep the bound.
    is_of_median: bool = False


BOUNDS = (
    *(
        Bound(f"power cut, {label}: seconds", "cut", label, "s", at_most_s)
        for lease_s, at_most_s in ((LEASE_DEFAULT_S, 4.0), (SHORT_LEASE_S, 1.5))
        for label in (cut_label(lease_s, of_leader=False), cut_label(lease_s, of_leader=True))
    ),
    *(
        Bound(f"power cut, {label}: {title}", key, label, figure, at_most)
        for key, label in (("three", three_replicas.QUIET), ("heavy", three_replicas.HEAVY))
        for title, figure, at_most in (
            ("seconds more with three replicas than with two", "extra_s", 1.5),
            ("three replicas continue on one copy", "on_one_copy", 0),
        )
    ),
    Bound("planned switch: seconds", "switch", DEFAULT_LEASE, "s", 0.5),
    *(
        Bound(f"crashed {label}: seconds until a failover works again", "crash", label, "s", 5)
        for label in crashes.LINES
    ),
    Bound("lease: % of 4 KiB reads lost", "lease", DEFAULT_LEASE, "IOPS_lost_%", 3, True),
    *(Bound(f"{label}: seconds", "sick", label, "s", 20) for label in sickness.LINES),
    Bound("watching: % of 4 KiB reads lost", "watching", DEFAULT_LEASE, "IOPS_lost_%", 1, True),
    Bound("saturated: handovers", "saturated", DEFAULT_LEASE, "handovers", 0),
    Bound("saturated: replicas dropped", "saturated", DEFAULT_LEASE, "replicas_dropped", 0),
    Bound(
        "Pacemaker: seconds more than an empty resource",
        "pacemaker",
        SHORT_TOKEN,
        "extra_s",
        1,
        True,
    ),
    Bound("Pacemaker: longest monitor, seconds", "monitor", DEFAULT_TOKEN, "longest_s", 1),
)


def markdown(run: ScaleRun) -> list[str]:
    """Return a table of the targets whose lines were part of the run."""
    points = {(each.key, point.label): point for each in run.tables for point in each.points}
    lines = [
        (bound.title, f"≤ {bound.at_most:g}", *_judged(bound, points[bound.key, bound.label]))
        for bound in BOUNDS
        if (bound.key, bound.label) in points
    ]
    return table(lines, "figure | must | measured | reached")


def _judged(bound: Bound, point: Point) -> tuple[str, str]:
    samples = point.figures.get(bound.figure)
    if not samples:
        return "", "**not measured**"
    value = statistics.median(samples) if bound.is_of_median else max(samples)
    measured = f"{value:.3g}"
    if len(samples) > 1:
        measured += f" ({'median' if bound.is_of_median else 'worst'} of {len(samples)})"
    if value > bound.at_most:
        return measured, "**no**"
    if min(point.figures.get("duration_s", (SATURATED_S,))) < SATURATED_S:
        return measured, f"**run shorter than {SATURATED_S} s**"
    return measured, "yes"
