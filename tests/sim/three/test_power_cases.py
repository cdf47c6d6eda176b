"""Two of three replicas serve after a power cut, unless the third may have continued."""

import pytest

from tests.sim.three.power_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
