"""Whatever delays it, no write hides damage that a read has met."""

from itertools import cycle

import pytest

from tests.sim.healing.beside_mismatches import MODES, play

SEEDS_PER_TEST = 10


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n * SEEDS_PER_TEST, marks=pytest.mark.slow) for n in range(1, 10))]
)
def test_damage_that_a_read_has_met_is_never_hidden(first):
    seeds = range(first, first + SEEDS_PER_TEST)
    met = sum(play(seed, mode) for seed, mode in zip(seeds, cycle(MODES)))
    assert met >= SEEDS_PER_TEST, "the reads meet too little damage"
