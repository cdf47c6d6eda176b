"""A mismatch in a client's read is healed, and is never a verdict by itself."""

import pytest

from tests.sim.healing.read_cases import CASES, play


@pytest.mark.parametrize("name", CASES)
def test_a_checked_read_keeps_its_rules(name: str) -> None:
    play(name)
