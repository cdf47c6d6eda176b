"""A newcomer does not join with zeroes for a block that is no longer listed as damaged."""

import pytest

from tests.sim.healing.newcomer_cases import CASES, play


@pytest.mark.parametrize("name", CASES)
def test_the_newcomer_joins_with_the_block_of_its_source(name: str) -> None:
    play(name)
