"""Damage that a read has got never passes for data, and never overwrites the peer's good copy."""

import pytest

from tests.sim.healing.served_cases import CASES, play


@pytest.mark.parametrize("name", CASES)
def test_served_damage_keeps_its_evidence(name: str) -> None:
    play(name)
