"""A write to listed damage gives up no good copy that it could have kept."""

import pytest

from tests.sim.healing.overwrite_cases import CASES, play


@pytest.mark.parametrize("name", CASES)
def test_an_overwrite_keeps_what_needs_the_old_block(name: str) -> None:
    play(name)
