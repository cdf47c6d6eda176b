"""A move that loses a member takes the leaving replica back, and the check notices if not."""

import pytest

from repl.cluster.catalogue.placement import third_replica
from tests.orders.interrupted_move import InterruptedMove
from tests.orders.world import simulate


def leaving_replica_stays_out(_world):
    yield third_replica, "_is_needed_back", lambda *_arguments: False


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 13))]
)
def test_the_leaving_replica_returns_and_the_move_ends_later(seed):
    failure = simulate(seed, kind=InterruptedMove).failure
    assert failure is None, (
        f"python -m tests.orders --seeds {seed} --kind interrupted-move --trace: {failure!r}"
    )


@pytest.mark.slow
def test_a_replica_that_stays_out_is_noticed():
    assert simulate(1, leaving_replica_stays_out, InterruptedMove).failure.rule == "redundant"
