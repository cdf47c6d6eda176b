"""The majority rule with a long lease."""

import pytest

from tests.sim.directed import quiet_scenario
from tests.sim.three.cases import Three

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("idle_s", [1.0, 3.5])
def test_two_replicas_win_whenever_their_primary_has_last_renewed_its_lease(idle_s: float) -> None:
    with quiet_scenario(("three",), lease_s=30.0) as scenario:
        three = Three(scenario)
        three.run(idle_s)
        three.write(three.a)
        three.world.fault("link", f"of {three.a.name} is silent")
        three.world.network.isolated.add(three.a.name)
        three.until(lambda: three.a.core.record.alone or three.b.core.is_primary, 60.0)
        assert three.b.core.is_primary
