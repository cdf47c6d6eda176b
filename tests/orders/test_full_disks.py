"""Requests keep their promises on over-committed disks that fill up, and a bug is noticed."""

import pytest

from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.views import shortage
from repl.node.supervisor.catalogue import disks
from tests.orders.checks import Violation
from tests.orders.full_disks import FullDisksWorld
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 9))]
)
def test_a_full_disk_gets_no_replica_and_the_advice_ends_the_shortage(seed):
    failure = simulate(seed, kind=FullDisksWorld).failure
    assert failure is None, f"python -m tests.orders --kind full-disks --seeds {seed}: {failure!r}"


def only_the_promises_count(_world):
    yield ClusterView, "has_free_space", lambda *_arguments: True


def no_disk_is_warned_about(_world):
    yield shortage, "warning_of", lambda *_arguments: None


def reserve_returns_at_once(_world):
    yield disks, "FREE_SHARE_MIN", 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "rule"),
    [
        (only_the_promises_count, "space"),
        (no_disk_is_warned_about, "warned"),
        (reserve_returns_at_once, "reserve"),
    ],
)
def test_a_rule_that_is_taken_out_is_noticed(mutant, rule):
    failures = (simulate(seed, mutant, FullDisksWorld).failure for seed in range(1, 30))
    assert any(isinstance(each, Violation) and each.rule == rule for each in failures)
