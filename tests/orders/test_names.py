"""Commands with reused names do what the model says, and the checks notice a missing fix."""

import threading

import pytest

from tests.orders.checks import Violation
from tests.orders.mutants import OF_NAMES
from tests.orders.names.habits import SUBJECTS
from tests.orders.names.world import NamesWorld
from tests.orders.world import simulate

#: Where the hunt for each mutant begins. It goes on with the seeds that have the same subject.
FIRST_SEEDS = {
    "period_weakens_nothing": 3,
    "restore_settles_every_volume": 11,
    "origin_is_deleted_first": 120,
    "snapshot_is_known_by_name": 2,
    "standby_is_not_recorded": 13,
    "kept_copy_expires_early": 5,
}
HUNTED_MAX = 100
QUICK_SEEDS = (1, 3, 11, 13)


@pytest.mark.parametrize(
    "seed",
    [pytest.param(it, marks=() if it in QUICK_SEEDS else pytest.mark.slow) for it in range(1, 22)],
)
def test_a_command_does_only_what_it_has_said(seed):
    failure = simulate(seed, kind=NamesWorld).failure
    assert failure is None, f"python -m tests.orders --seeds {seed} --kind names --trace"


@pytest.mark.parametrize("mutant", OF_NAMES, ids=lambda each: each.__name__)
@pytest.mark.timeout(1200)
def test_a_fix_that_is_taken_out_is_noticed(mutant):
    first = FIRST_SEEDS[mutant.__name__]
    seeds = (first + number * len(SUBJECTS) for number in range(HUNTED_MAX))
    failures = (simulate(seed, mutant, NamesWorld).failure for seed in seeds)
    first_failure = next(filter(None, failures), None)
    assert isinstance(first_failure, Violation), repr(first_failure)
    assert first_failure.rule in OF_NAMES[mutant], first_failure


@pytest.mark.slow
def test_a_seed_repeats_its_run_although_its_programs_have_threads():
    assert simulate(6, kind=NamesWorld).trace == simulate(6, kind=NamesWorld).trace != []


@pytest.mark.slow
def test_a_run_leaves_no_thread():
    before = set(threading.enumerate())
    simulate(2, kind=NamesWorld)
    assert set(threading.enumerate()) <= before
