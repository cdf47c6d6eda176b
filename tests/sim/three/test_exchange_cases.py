"""An interrupted exchange, or a primary that is cut off, leaves one node that serves."""

import pytest

from tests.sim.three.exchange_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
