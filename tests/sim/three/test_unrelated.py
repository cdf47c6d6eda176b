"""A failed replica is promoted, and the intact third one has no history in common with it."""

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.messages.steps import Step
from tests.sim.advice import advice_of, ways_of
from tests.sim.three.cases import FAILOVER_S, in_sync


def resync(three, target, source):
    step = Step("", f"replctl resync r0 --full --from {source.name}", target.name)
    three.scenario.operators.advice.take([step], heeds_refusals=False)


@pytest.fixture
def three():
    """`a` and `b` serve what the failed disk of `a` held. `c` has been away."""
    with in_sync() as made:
        made.write(made.a)
        made.stop(made.c)
        made.stop(made.b)
        made.write(made.a)
        made.a.disk_failed("I/O error")
        made.run(1.0)
        made.stop(made.a)
        made.a.start()
        made.run(FAILOVER_S)
        made.world.promote(made.a, PromoteRequest(lose_data=True, accept_half_copied=True))
        made.write(made.a)
        made.b.start()
        made.run(3.0)
        resync(made, made.b, made.a)
        made.until(made.world.established)
        made.c.start()
        made.run(3.0)
        yield made


def test_a_full_resync_joins_the_third_replica(three):
    resync(three, three.c, three.a)
    three.until(lambda: three.world.trio.is_in_sync)


def test_a_full_resync_is_refused_once_its_source_is_gone(three):
    three.power_off(three.a)
    three.power_off(three.b)
    three.run(FAILOVER_S)
    resync(three, three.c, three.a)
    assert not three.c.core.record.fresh


@pytest.mark.parametrize("role", ["a", "c"])
def test_the_advice_keeps_either_side(three, role):
    kept = getattr(three, role)
    image = bytes(kept.data.image)
    ways = ways_of(advice_of(kept))
    way = next(each for each in ways if kept.name in each[0].words.partition(",")[0])
    three.scenario.operators.advice.take(way)
    three.until(lambda: three.world.trio.is_in_sync)
    assert bytes(three.b.data.image) == image
