"""Three replicas keep each snapshot for as long as any of them holds it."""

import pytest

from tests.sim.three.snapshot_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
