"""The members that return leave the volume to a third replica that an operator has promoted."""

import pytest

from tests.sim.three.promoted_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
