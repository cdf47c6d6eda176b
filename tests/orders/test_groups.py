"""Groups of volumes stay whole under random requests and faults."""

import pytest

from tests.orders.groups import GroupsWorld
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 13))]
)
def test_no_request_takes_a_group_apart_or_gives_it_a_volume_in_use(seed):
    failure = simulate(seed, kind=GroupsWorld).failure
    assert failure is None, f"python -m tests.orders --kind groups --seeds {seed}: {failure!r}"
