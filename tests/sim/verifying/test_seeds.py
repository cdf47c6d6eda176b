"""Verify and repair keep their promises under random faults."""

from __future__ import annotations

import pytest

from tests.sim.scenario import plan_of
from tests.sim.test_swarm import _run
from tests.sim.verifying.seeds import FIRST_SEED


@pytest.mark.parametrize(
    ("first", "count"),
    [
        (FIRST_SEED + 703, 1),
        *(pytest.param(FIRST_SEED + n * 100, 6, marks=pytest.mark.slow) for n in range(8)),
    ],
)
def test_no_seed_that_verifies_breaks_a_promise(first: int, count: int) -> None:
    assert plan_of(first).verifies
    assert _run(first, count).counted > count // 2
