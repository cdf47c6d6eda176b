"""Seeds in which replicas move under faults keep every promise."""

import pytest

from tests.sim import moves
from tests.sim.test_swarm import _run


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
def test_no_seed_of_the_large_set_with_moves_breaks_a_promise(part):
    """Sixty seeds in a row have every combination of engine, drill, snapshots and growth."""
    assert _run(moves.FIRST_SEED + 15 * part, 15).counted >= 8
