"""The start, the idle cost and the failover of 100 volumes, one version after the other."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable

from bench import rounds
from bench.operations import volumes
from bench.operations.figure import Figure
from bench.states.comparison import Comparison, compared

#: Each cost may be a fifth above the old version's.
COST_MAX = 1.2


def costs(comparison: Comparison) -> list[Figure]:
    """Return the four ratios. An idle cost is the mean of both nodes."""
    taken: dict[str, list[volumes.Costs]] = defaultdict(list)
    for key in rounds.order(comparison.roots, comparison.starts):
        taken[key].append(volumes.costs_of(comparison.roots[key]))

    def figure(title: str, unit: str, value: Callable[[volumes.Costs], float]) -> Figure:
        values = {key: list(map(value, samples)) for key, samples in taken.items()}
        return compared(f"{volumes.VOLUMES} volumes: {title}", values, unit, at_most=COST_MAX)

    return [
        figure("the start", " s", lambda each: each.start_s),
        figure("idle processor time", " %", lambda each: statistics.mean(each.idle.percents)),
        figure("idle memory", " MiB", lambda each: statistics.mean(each.idle.mib)),
        figure("the failover", " s", lambda each: each.failover_s),
    ]
