"""Seeds with the lane really use it, and keep every promise."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.features import features_of, parse_features
from tests.sim.lane.seeds import share_of
from tests.sim.scenario import run_seed

#: What the lanes of any few seeds do.
USUAL = {
    "carried",
    "frames",
    "recalled",
    "withdrawn",
    "intents asked for in a run",
    "commits ended in a run",
    "syncs prepared",
}


def _counts(seeds: range, features: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        outcome = run_seed(seed, parse_features(features))
        replay = f"python -m tests.sim --seed {seed} --features {features}"
        assert not outcome.failure, f"{replay}: {outcome.failure}"
        counts += outcome.lane_counts
    return counts


def test_about_half_of_all_seeds_have_the_lane() -> None:
    assert 450 < sum("lane" in features_of(seed) for seed in range(1000)) < 550


def test_the_lane_carries_recalls_withdraws_and_prepares() -> None:
    counts = _counts(range(12, 13), "lane")
    assert set(counts) >= USUAL
    assert share_of(counts) > 0.4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("features", "wanted"),
    [
        ("lane,snapshots,growth", {"saves asked for in a run", "batches saved in a run"}),
        ("lane,digests,etcd", set()),
        ("lane,moves,holders", set()),
    ],
)
def test_the_lane_works_beside_other_features(features: str, wanted: set[str]) -> None:
    assert set(_counts(range(12, 14), features)) >= USUAL | wanted


@pytest.mark.slow
def test_a_secondary_reads_its_link_to_the_third_node_while_writes_arrive() -> None:
    assert _counts(range(1, 2), "lane,three")["frames"]
