"""The orders keep their promises under random faults, and the checks notice a missing fix."""

import pytest

from tests.orders.bad_day import BadDay
from tests.orders.checks import Violation
from tests.orders.mutants import MUTANTS, OF_BAD_DAYS
from tests.orders.world import World, simulate

#: Where the hunt for each mutant begins. It goes on from there if the code has changed.
FIRST_SEEDS = {
    "undo_trusts_the_flag": 31,
    "adoption_asks_no_node": 8,
    "tombstone_comes_first": 35,
    "replicas_meet_by_name": 2,
    "proof_is_from_the_retirement": 3,
    "only_a_failed_disk_is_lost": 57,
    "switch_is_repeated_on_a_timer": 13,
    "no_wait_ends": 3,
    "horizon_asks_no_node": 4,
    "strays_are_volumes": 8,
    "nothing_is_forgotten": 2,
    "maker_is_known_by_name": 5,
    "one_replica_admits_at_once": 5,
    "second_waits_for_its_node": 26,
}
HUNTED_MAX = 150


def assert_passes(seed, kind=World):
    world = simulate(seed, kind=kind)
    assert world.failure is None, (
        f"python -m tests.orders --seeds {seed} --trace: {world.failure!r}"
    )
    return world


@pytest.mark.parametrize(
    "seed", [*range(1, 3), *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 100))]
)
def test_no_order_destroys_data(seed):
    assert_passes(seed)


@pytest.mark.parametrize(
    "seed", [*range(1, 6), *(pytest.param(each, marks=pytest.mark.slow) for each in range(6, 150))]
)
def test_the_advice_leads_to_the_newest_data_that_is_left(seed):
    assert_passes(seed, BadDay)


def test_a_seed_repeats_its_run():
    assert simulate(7).trace == simulate(7).trace != []


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda each: each.__name__)
def test_a_fix_that_is_taken_out_is_noticed(mutant):
    first = FIRST_SEEDS.get(mutant.__name__, 1)
    kind = BadDay if mutant in OF_BAD_DAYS else World
    failures = (simulate(seed, mutant, kind).failure for seed in range(first, first + HUNTED_MAX))
    assert any(isinstance(each, Violation) and each.rule in MUTANTS[mutant] for each in failures)
