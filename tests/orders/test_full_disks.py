"""Requests keep their promises on over-committed disks that fill up."""

import pytest

from tests.orders.full_disks import FullDisksWorld
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 9))]
)
def test_a_full_disk_gets_no_replica_and_the_advice_ends_the_shortage(seed):
    failure = simulate(seed, kind=FullDisksWorld).failure
    assert failure is None, f"python -m tests.orders --kind full-disks --seeds {seed}: {failure!r}"
