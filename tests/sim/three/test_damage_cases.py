"""Verify, healing and repair cover all three replicas in each directed case."""

import pytest

from tests.sim.three.damage_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
