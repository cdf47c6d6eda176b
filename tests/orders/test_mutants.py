"""The checks notice each fix that is taken out."""

import pytest

from tests.orders import mutants, renew
from tests.orders.scenes import SCENES

#: A scene leaves only its timing to the seed.
SCENE_SEEDS = range(1, 21)


def _name(mutant):
    return mutant.__name__


@pytest.mark.slow
@pytest.mark.parametrize("mutant", SCENES, ids=_name)
def test_a_scene_finds_its_bug(mutant):
    assert any(renew.is_found(mutant, seed, SCENES[mutant]) for seed in SCENE_SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", renew.STORED.values(), ids=_name)
def test_a_stored_seed_finds_its_bug(mutant):
    assert renew.is_valid(mutant), renew.complaint(mutant)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("mutant", SCENES, ids=_name)
def test_a_search_of_random_seeds_finds_what_a_scene_does(mutant):
    """This tests what the seeds play. A stored seed would be stale after most changes."""
    assert renew.search(mutant) is not None


def test_each_mutant_without_a_scene_has_a_stored_seed():
    assert set(renew.stored_seeds()) == set(renew.STORED), f"Run: python -m {renew.__name__}"


@pytest.mark.slow
def test_a_mutant_gets_away_until_the_advised_command_has_stored_a_seed(tmp_path, monkeypatch):
    monkeypatch.setattr(renew, "FOUND_BY", tmp_path / "found_by.json")
    renew.FOUND_BY.write_text("{}")
    mutant = mutants.advice_knows_only_the_pair
    assert not renew.is_valid(mutant)
    arguments = renew.complaint(mutant).partition(f"python -m {renew.__name__} ")[2]
    assert renew.main(arguments.split()) == 0
    assert renew.is_valid(mutant)
