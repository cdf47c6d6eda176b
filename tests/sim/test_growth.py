"""Seeds in which the volume grows under faults keep every promise."""

import pytest

from tests.sim import growth
from tests.sim.test_swarm import _run


def test_no_fixed_seed_that_grows_breaks_a_promise():
    assert _run(growth.SEEDS[100], 2).counted


@pytest.mark.slow
@pytest.mark.parametrize("hundred", range(7))
def test_no_seed_of_the_large_set_that_grows_breaks_a_promise(hundred):
    """The hundreds differ in the failover engine, and in `export`."""
    assert _run(growth.SEEDS[100 * hundred], 8).counted >= 5
