"""Each deliberate bug of the catalogue is found by a checker, so the checkers have teeth."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.sim import stored_plans
from tests.sim.actions import ACTIONS
from tests.sim.mutants import hunt as hunting
from tests.sim.mutants import renew
from tests.sim.mutants.catalogue import MUTANTS
from tests.sim.mutants.hunt import FOUND_BY, PLANS, ROOT, complaint, hunt, is_expected
from tests.sim.mutants.mutant import Mutant
from tests.sim.scenario import run_plan

DIRECTED = [each for each in MUTANTS if each.is_directed]
STORED = [each for each in MUTANTS if not each.is_directed]
#: Almost every plan with a write finds it.
(OBVIOUS,) = (each for each in STORED if each.name == "write-without-an-intent")
HARMLESS = replace(OBVIOUS, new=OBVIOUS.old)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", DIRECTED, ids=lambda known: known.name)
def test_a_directed_run_finds_its_bug(mutant: Mutant) -> None:
    kill = hunt(mutant)
    assert is_expected(mutant, kill), complaint(mutant, kill)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", STORED, ids=lambda known: known.name)
def test_a_stored_plan_finds_its_bug(mutant: Mutant) -> None:
    kill = hunt(mutant)
    assert is_expected(mutant, kill), complaint(mutant, kill)


@pytest.mark.slow
def test_a_mutant_gets_away_until_the_advised_command_has_stored_a_plan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hunting, "PLANS", tmp_path / "plans")
    monkeypatch.setattr(hunting, "FOUND_BY", tmp_path / "found_by.json")
    hunting.PLANS.mkdir()
    hunting.FOUND_BY.write_text("{}")
    kill = hunt(OBVIOUS)
    assert not is_expected(OBVIOUS, kill)
    arguments = complaint(OBVIOUS, kill).partition(f"python -m {renew.__name__} ")[2]
    assert renew.main(arguments.split()) == 0
    assert is_expected(OBVIOUS, hunt(OBVIOUS))


def test_the_catalogue_is_long_enough_and_names_are_unique() -> None:
    names = [mutant.name for mutant in MUTANTS]
    assert len(set(names)) == len(names) >= 20


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda known: known.name)
def test_a_deliberate_bug_applies_to_exactly_one_place(mutant: Mutant) -> None:
    for path, mutated in mutant.apply(ROOT).items():
        assert mutated != path.read_text()
        if path.suffix == ".py":
            compile(mutated, path, "exec")


def test_a_bug_that_does_not_apply_is_an_error() -> None:
    with pytest.raises(ValueError, match="has 0 times"):
        replace(MUTANTS[0], function="Volume.take").apply(ROOT)


@pytest.mark.slow
def test_the_product_as_it_is_survives_the_hunt() -> None:
    """Without this, a checker that always cries would kill every mutant."""
    assert not hunt(HARMLESS).rule


@pytest.mark.slow
def test_the_product_as_it_is_passes_the_unit_tests_as_a_hunt_runs_them() -> None:
    tests = sorted({each.unit_tests for each in MUTANTS if each.unit_tests})
    assert not hunting.run_unit_tests(HARMLESS, *tests).failure


def test_each_mutant_without_a_script_has_a_plan_that_loads() -> None:
    names = json.loads(FOUND_BY.read_text())
    assert set(names) == {each.name for each in STORED}, f"Run: python -m {renew.__name__}"
    assert set(names.values()) == {path.name for path in PLANS.iterdir()}
    for path in PLANS.iterdir():
        assert all(step.action in ACTIONS for step in stored_plans.loads(path.read_text()).steps)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(6))
def test_the_product_as_it_is_survives_the_stored_plans(part: int) -> None:
    for path in sorted(PLANS.iterdir())[part::6]:
        assert not run_plan(stored_plans.loads(path.read_text())).failure, path.name
