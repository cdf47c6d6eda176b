"""After a takeover, and when a move takes it back, a replica gets all changes and little else."""

import pytest

from tests.sim.three.catching_up_cases import CASES, play


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_no_checker_objects(name):
    play(name)
