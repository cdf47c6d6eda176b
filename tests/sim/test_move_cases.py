"""The new pair of a move leaves the volume to a former replica that an operator has promoted."""

import pytest

from tests.sim.move_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
