"""Two of three replicas serve after a power cut, in whichever order the nodes return."""

import pytest

from tests.sim.sweep.power_cuts import OPERATIONS, main


def test_a_sample_of_the_cases_passes():
    operations = ("--operation=stop-primary", "--operation=withdrawal", "--operation=switch")
    assert main([*operations, "--sample=0.06"]) == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", [each.name for each in OPERATIONS])
def test_every_case_passes(name):
    assert main([f"--operation={name}"]) == 0
