"""Seeds with I/O limits really make requests wait, and keep every promise."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.features import parse_features, plan_of
from tests.sim.scenario import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "features", ["limits,etcd,lane", "limits,forwarding", "limits,holders,migrations"]
)
def test_requests_wait_for_limits_beside_other_features(features: str) -> None:
    outcome = run_seed(12, parse_features(features))
    assert not outcome.failure
    assert outcome.limited_requests > 0


def test_limits_change_nothing_else_in_a_plan() -> None:
    for seed in range(20):
        without = plan_of(seed, {"etcd", "growth"})
        limited = plan_of(seed, {"etcd", "growth", "limits"})
        assert replace(limited, is_limited=False, features=without.features) == without
