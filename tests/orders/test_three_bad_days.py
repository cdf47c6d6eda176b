"""The advice for three replicas leads to the newest data, and the checks notice a missing rule."""

import pytest

from repl.cluster.catalogue.recovery import survivors
from repl.cluster.catalogue.requests import undeleting
from repl.core.status import is_forced
from tests.orders import replica
from tests.orders.checks import Violation
from tests.orders.three_bad_day import ThreeBadDay
from tests.orders.world import simulate

pytestmark = pytest.mark.slow

HUNTED_MAX = 100


def third_replica_is_overlooked(_world):
    """A volume counts as lost when its first two replicas are."""
    of_volume = survivors.of_volume

    def of_two(view, volume):
        return [each for each in of_volume(view, volume) if each.replica in volume.replicas[:2]]

    yield survivors, "of_volume", of_two


def undelete_makes_a_pair(_world):
    """An undeleted volume gets no third replica."""
    yield undeleting, "_with_third_replica", lambda _view, pair, *_arguments: (pair, [])


def one_join_ends_a_forced_promotion(_world):
    """A file without metadata is overwritten as soon as the forced primary has a secondary."""
    yield replica, "is_forced", lambda record: is_forced(record.with_peer_name(""))


#: By mutant: the seed at which its hunt begins, and the rules of which one must break.
MUTANTS = {
    third_replica_is_overlooked: (11, {"newest"}),
    undelete_makes_a_pair: (5, {"redundant"}),
    one_join_ends_a_forced_promotion: (2, {"kept"}),
}


@pytest.mark.parametrize("seed", range(1, 31))
def test_the_advice_leads_to_the_newest_data_and_to_three_replicas(seed):
    failure = simulate(seed, kind=ThreeBadDay).failure
    assert failure is None, (
        f"python -m tests.orders --seeds {seed} --kind three-bad-day --trace: {failure!r}"
    )


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda each: each.__name__)
def test_a_rule_that_is_taken_out_is_noticed(mutant):
    first, rules = MUTANTS[mutant]
    seeds = range(first, first + HUNTED_MAX)
    failures = (simulate(seed, mutant, ThreeBadDay).failure for seed in seeds)
    assert any(isinstance(each, Violation) and each.rule in rules for each in failures)
