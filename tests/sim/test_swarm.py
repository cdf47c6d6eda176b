"""Random installations under random faults keep every promise.

A failure names the command that replays it. These fixed seeds show that each feature still passes,
alone and among the others. `make sim` searches new ones.
"""

from __future__ import annotations

import itertools
from collections import Counter

import pytest

from tests.sim import stored_plans
from tests.sim.features import FEATURES, FIRST_NEW_SEED, features_of, parse_features, plan_of
from tests.sim.scenario import ACKED_WRITES_MIN, LIVE_FAULTS_MIN, Outcome, run_seed
from tests.sim.shrink import Smaller
from tests.sim.swarm import Totals
from tests.sim.unreachable import wrongly_unreachable

slow = pytest.mark.slow
#: The alternatives of one setting. `restores` is `snapshots` with restores.
ALTERNATIVES = ({"etcd", "pacemaker"}, {"digests", "verify"}, {"snapshots", "restores"})
HEALS = {"listed", "healed", "heals", "read from the peer", "covered under an intent"}


def _run(seeds: range, features: str | None = None) -> list[Outcome]:
    """Run the seeds with only these features, or else with their own."""
    names = None if features is None else parse_features(features)
    outcomes, totals = [run_seed(seed, names) for seed in seeds], Totals()
    for outcome in outcomes:
        options = Smaller.whole(outcome.seed, outcome.features).options()
        assert not outcome.failure, f"python -m tests.sim {options}: {outcome.failure}"
        totals.take(outcome)
    assert not wrongly_unreachable(totals.coverage)
    assert totals.counted >= max(1, len(seeds) // 2), "too little has happened"
    return outcomes


@pytest.mark.covers("drbd/stress-connect-and-2pc")
@pytest.mark.parametrize(
    ("features", "seeds"),
    [
        ("none", range(1, 5)),
        ("etcd,forwarding", range(1, 2)),
        ("growth,snapshots", range(1, 2)),
        ("verify,tampering", range(1, 2)),
        *(pytest.param(name, range(10, 18), marks=slow) for name in ("none", *FEATURES)),
    ],
    ids=str,
)
def test_no_seed_with_few_features_breaks_a_promise(features: str, seeds: range) -> None:
    _run(seeds, features)


@pytest.mark.parametrize(
    "seeds",
    [range(1, 3), *(pytest.param(range(n, n + 10), marks=slow) for n in range(10, 90, 10))],
    ids=str,
)
def test_no_seed_with_its_own_features_breaks_a_promise(seeds: range) -> None:
    # In a short seed with few features, no two conditions may happen to meet.
    assert sum(bool(outcome.overlaps) for outcome in _run(seeds)) >= 0.8 * len(seeds)


def test_histories_are_forced_and_chosen() -> None:
    outcomes = _run(range(1, 3), "splits")
    assert sum(each.forced for each in outcomes) and sum(each.chosen for each in outcomes)


@pytest.mark.parametrize(
    ("seeds", "wanted"),
    [
        (range(1, 2), HEALS),
        pytest.param(
            range(20, 50),
            HEALS
            | {"left out", "source healed", "stored alone", "read lost", "mended", "file lost"}
            | {"written again under its intent", "crashed after that", "read behind a write"},
            marks=slow,
        ),
    ],
    ids=["one", "many"],
)
def test_seeds_with_digests_reach_their_situations(seeds: range, wanted: set[str]) -> None:
    assert set(sum((each.reached for each in _run(seeds, "digests")), Counter())) >= wanted


def test_seeds_draw_every_pair_of_features() -> None:
    drawn = [features_of(FIRST_NEW_SEED + number) for number in range(0, 2000, 2)]
    for pair in map(set, itertools.combinations(FEATURES, 2)):
        assert any(pair <= each for each in drawn) != (pair in ALTERNATIVES), pair


def test_every_second_new_seed_has_at_most_three_other_features() -> None:
    drawn = [features_of(FIRST_NEW_SEED + number, {"three"}) for number in range(1, 400, 2)]
    assert {len(each - {"three"}) for each in drawn} == {0, 1, 2, 3}


def test_small_sets_keep_the_wanted_features() -> None:
    wanted = {"three", "growth"}
    assert all(wanted <= features_of(FIRST_NEW_SEED + number, wanted) for number in range(100))


def test_a_stored_plan_is_the_plan() -> None:
    for plan in map(plan_of, range(20)):
        assert stored_plans.loads(stored_plans.dumps(plan)) == plan


@slow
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
