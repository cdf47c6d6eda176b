"""A replica is rebuilt from a node that had stopped cleanly, and that an operator then forced."""

import pytest

from tests.sim.directed import quiet_scenario
from tests.sim.move_cases import FAILOVER_S, LOSE_DATA, Moving


@pytest.fixture
def moving():
    """The forced node serves and begins the rebuild. etcd names the dead primary's generation."""
    with quiet_scenario(("etcd", "moves"), verbose=False) as scenario:
        made = Moving(scenario)
        dead = made.staying
        forced = made.leaving
        forced.stop()
        made.until(lambda: not forced.running)
        made.write(dead)
        made.run(FAILOVER_S)
        made.power_off(dead)
        forced.start()
        made.run(FAILOVER_S)
        made.world.promote(forced, LOSE_DATA)
        made.write(forced)
        made.world.mover.begin(forced, is_replacement=True, is_zeroes=True)
        yield made


def test_the_forced_primary_continues_when_it_loses_its_new_secondary(moving):
    forced = moving.leaving
    moving.until(lambda: not forced.core.state.commits.stored.alone, 60.0)
    moving.power_off(moving.newcomer)
    moving.write(forced)
    assert forced.core.record.alone
