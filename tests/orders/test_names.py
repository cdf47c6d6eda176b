"""Commands with reused names do what the model says."""

import threading

import pytest

from tests.orders.names.world import NamesWorld
from tests.orders.world import simulate

QUICK_SEEDS = (1, 3, 11, 13)


@pytest.mark.parametrize(
    "seed",
    [pytest.param(it, marks=() if it in QUICK_SEEDS else pytest.mark.slow) for it in range(1, 22)],
)
def test_a_command_does_only_what_it_has_said(seed):
    failure = simulate(seed, kind=NamesWorld).failure
    assert failure is None, f"python -m tests.orders --seeds {seed} --kind names --trace"


@pytest.mark.slow
def test_a_seed_repeats_its_run_although_its_programs_have_threads():
    assert simulate(6, kind=NamesWorld).trace == simulate(6, kind=NamesWorld).trace != []


@pytest.mark.slow
def test_a_run_leaves_no_thread():
    before = set(threading.enumerate())
    simulate(2, kind=NamesWorld)
    assert set(threading.enumerate()) <= before
