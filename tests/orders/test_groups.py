"""Groups of volumes stay whole under random requests and faults, and the checks notice a bug."""

import pytest

from repl.cluster.catalogue.requests import group_requests, group_start
from tests.orders.checks import Violation
from tests.orders.groups import GroupsWorld
from tests.orders.world import simulate


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(each, marks=pytest.mark.slow) for each in range(2, 13))]
)
def test_no_request_takes_a_group_apart_or_gives_it_a_volume_in_use(seed):
    failure = simulate(seed, kind=GroupsWorld).failure
    assert failure is None, f"python -m tests.orders --kind groups --seeds {seed}: {failure!r}"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("module", "function", "rule"),
    [
        (group_requests, "require_unmounted", "group"),
        (group_requests, "require_unused", "guest"),
        (group_start, "judge_fork", "forced"),
    ],
)
def test_a_rule_that_is_taken_out_is_noticed(module, function, rule):
    def mutant(_world):
        yield module, function, lambda *_arguments: None

    failures = (simulate(seed, mutant, GroupsWorld).failure for seed in range(1, 40))
    assert any(isinstance(each, Violation) and each.rule == rule for each in failures)
