"""The lane checks reads beside the real core, and Python heals what it meets."""

import pytest

from tests.sim.lane.read_cases import CASES, play


@pytest.mark.parametrize("name", CASES)
def test_a_checked_read_in_the_lane_keeps_its_rules(name: str) -> None:
    play(name)
