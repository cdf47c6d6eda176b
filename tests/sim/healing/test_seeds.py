"""Stored digests keep their promises under random faults."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.sim.healing.seeds import FIRST_SEED
from tests.sim.scenario import plan_of, run_seed

_QUICK = {"listed", "healed", "heals", "read from the peer"}
_ALL = _QUICK | {"left out", "source healed", "stored alone", "read lost", "mended", "file lost"}


def _reached(seeds) -> set[str]:
    reached: Counter[str] = Counter()
    for seed in seeds:
        assert plan_of(seed).digests
        outcome = run_seed(seed)
        assert not outcome.failure, f"python -m tests.sim --seed {seed}: {outcome.failure}"
        reached += outcome.reached
    return set(reached)


def test_no_fixed_seed_with_digests_breaks_a_promise() -> None:
    assert _reached([FIRST_SEED + 504]) >= _QUICK


@pytest.mark.slow
def test_no_seed_of_the_large_set_with_digests_breaks_a_promise() -> None:
    """The stride passes through every engine, with forwarding and without."""
    assert _reached(range(FIRST_SEED, FIRST_SEED + 1590, 53)) >= _ALL
