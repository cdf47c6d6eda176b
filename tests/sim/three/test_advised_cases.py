"""The advised steps make two survivors one pair again, with no split-brain and no needless loss."""

import pytest

from tests.sim.three.advised_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
