"""Three replicas recover from each directed pair of faults."""

import pytest

from tests.sim.three.setback_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
