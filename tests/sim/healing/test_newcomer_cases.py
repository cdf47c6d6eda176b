"""A newcomer does not join with zeroes for a block whose loss nothing proves."""

import pytest

from tests.sim.healing.newcomer_cases import CASES, COPIES, REBUILDS, play


@pytest.mark.parametrize("name", CASES)
def test_the_newcomer_joins_with_the_block_of_its_source(name: str) -> None:
    play(name)


@pytest.mark.parametrize("name", REBUILDS)
def test_the_zeroes_of_a_rebuild_do_not_pass_for_data(name: str) -> None:
    play(name)


@pytest.mark.parametrize("name", COPIES)
def test_damage_on_the_source_does_not_replace_the_good_copy_of_a_newcomer(name: str) -> None:
    play(name)
