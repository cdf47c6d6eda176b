"""Three replicas keep their promises in each directed case."""

import pytest

from tests.sim.three.cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
