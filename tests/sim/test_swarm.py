"""Random installations under random faults keep every promise.

A failure names its seed; `python -m tests.sim --seed N` replays it and makes it small.
These fixed seeds show that each kind of seed still passes. `make sim` searches new ones.
"""

from __future__ import annotations

import pytest

from tests.sim import failover, pacing, sick_disks, unfit
from tests.sim.forwarding import seeds as forwarding
from tests.sim.scenario import ACKED_WRITES_MIN, LIVE_FAULTS_MIN, Outcome, run_seed
from tests.sim.snapshots import restores
from tests.sim.snapshots import seeds as snapshots
from tests.sim.swarm import Totals, run_batch
from tests.sim.unreachable import wrongly_unreachable

#: The first seed and the number of seeds of each slow test of the fixed set.
GROUPS = [(first, 12) for first in range(5, 101, 12)]


def _run(first: int, count: int) -> Totals:
    totals = run_batch(list(range(first, first + count)))
    failures = [
        f"python -m tests.sim --seed {outcome.seed}: {outcome.failure}"
        for outcome in totals.failures
    ]
    assert not failures, "\n".join(failures)
    assert not wrongly_unreachable(totals.coverage)
    return totals


@pytest.mark.covers("drbd/stress-connect-and-2pc")
@pytest.mark.parametrize(
    ("first", "count"), [(1, 4), *(pytest.param(*it, marks=pytest.mark.slow) for it in GROUPS)]
)
def test_no_fixed_seed_breaks_a_promise(first: int, count: int) -> None:
    totals = _run(first, count)
    # The group means something: nearly every seed saw enough writes and enough went wrong.
    assert totals.counted >= count * 3 // 4


def test_no_fixed_seed_with_an_engine_breaks_a_promise() -> None:
    assert _run(failover.FIRST_SEED, 2).counted >= 1


@pytest.mark.slow
@pytest.mark.parametrize("group", range(2))
def test_no_seed_of_the_large_set_with_an_engine_breaks_a_promise(group: int) -> None:
    first = failover.FIRST_SEED + group * 200
    assert failover.has_engine(first) and failover.has_engine(first + 99)
    _run(first, 30)


#: The first seed with `export = "any"` under Pacemaker, without an engine, and under etcd.
FORWARDING_SEEDS = [forwarding.FIRST_SEED + hundreds * 100 for hundreds in range(3)]


@pytest.mark.parametrize("first", FORWARDING_SEEDS[1:])
def test_no_fixed_seed_with_forwarding_breaks_a_promise(first: int) -> None:
    assert forwarding.has_forwarding(first)
    assert _run(first + 1, 1).acked_writes >= ACKED_WRITES_MIN


@pytest.mark.slow
@pytest.mark.parametrize("first", FORWARDING_SEEDS)
def test_no_seed_of_the_large_set_with_forwarding_breaks_a_promise(first: int) -> None:
    assert _run(first, 16).counted >= 12


@pytest.mark.parametrize("count", [1, pytest.param(20, marks=pytest.mark.slow)])
def test_no_crash_beside_a_sick_disk_breaks_a_promise(count: int) -> None:
    assert _run(sick_disks.FIRST_SEED + 100, count).acked_writes >= ACKED_WRITES_MIN


@pytest.mark.slow
@pytest.mark.parametrize("hundreds", [6, 8, 12, 14, 15])
def test_no_sick_node_breaks_a_promise(hundreds: int) -> None:
    """With verifies, with forwarding, and plain under Pacemaker, under etcd and without either."""
    assert _run(unfit.FIRST_SEED + hundreds * 100, 10).counted >= 7


@pytest.mark.parametrize(
    ("hundreds", "count"),
    [(8, 1), *(pytest.param(each, 3, marks=pytest.mark.slow) for each in (0, 1, 2, 4, 9, 13))],
)
def test_no_seed_with_snapshots_breaks_a_promise(hundreds: int, count: int) -> None:
    first = snapshots.FIRST_SEED + hundreds * 100 + 1
    assert all(map(snapshots.has_snapshots, range(first, first + count)))
    assert _run(first, count).acked_writes >= ACKED_WRITES_MIN


@pytest.mark.slow
@pytest.mark.parametrize("hundreds", [0, 1, 2, 32])
def test_no_seed_with_a_budget_and_dozing_breaks_a_promise(hundreds: int) -> None:
    assert _run(pacing.FIRST_SEED + hundreds * 100, 4).acked_writes >= ACKED_WRITES_MIN


@pytest.mark.slow
@pytest.mark.parametrize("hundreds", [0, 4, 9, 12])
def test_no_seed_with_restores_breaks_a_promise(hundreds: int) -> None:
    assert _run(restores.FIRST_SEED + hundreds * 100 + 1, 2).acked_writes >= ACKED_WRITES_MIN


@pytest.mark.slow
def test_a_seed_replays_exactly() -> None:
    first, second = run_seed(7), run_seed(7)
    assert first.log == second.log
    assert first.acked_writes == second.acked_writes > 0


def test_a_seed_counts_only_if_enough_happened() -> None:
    outcome = Outcome(5, acked_writes=ACKED_WRITES_MIN, live_faults=LIVE_FAULTS_MIN)
    assert outcome.counts
    outcome.live_faults = LIVE_FAULTS_MIN - 1
    assert not outcome.counts
    outcome.live_faults, outcome.acked_writes = LIVE_FAULTS_MIN, ACKED_WRITES_MIN - 1
    assert not outcome.counts
