"""Seeds in which devices take the volume from each other under faults keep every promise."""

import pytest

from tests.sim import holders
from tests.sim.test_swarm import _run


@pytest.mark.slow
@pytest.mark.parametrize("hundred", range(3))
def test_no_seed_with_holders_breaks_a_promise(hundred):
    """The hundreds differ in the failover engine."""
    assert _run(holders.FIRST_SEED + 100 * hundred, 8).counted >= 5
