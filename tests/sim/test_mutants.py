"""Each deliberate bug of the catalogue is found by a checker, so the checkers have teeth."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.sim import stored_plans
from tests.sim.actions import ACTIONS
from tests.sim.mutants.catalogue import MUTANTS, SEEDS_MAX
from tests.sim.mutants.hunt import FOUND_BY, PLANS, ROOT, hunt, is_expected
from tests.sim.mutants.mutant import Mutant
from tests.sim.scenario import run_plan


def _found(mutant: Mutant) -> None:
    kill = hunt(mutant)
    assert kill.rule, f"{mutant.name} got away from {kill.seeds} seeds"
    names = sorted(rule.value for rule in mutant.killed_by)
    # Anything else that breaks says nothing about the checkers.
    text = f"{mutant.name} died of {kill.rule}, not of {names}: {kill.failure}"
    assert is_expected(mutant, kill), text
    assert kill.seeds <= SEEDS_MAX


@pytest.mark.parametrize(
    "mutant", [known for known in MUTANTS if known.quick], ids=lambda known: known.name
)
def test_a_deliberate_bug_is_found_quickly(mutant: Mutant) -> None:
    _found(mutant)


@pytest.mark.slow
@pytest.mark.timeout(1300)
@pytest.mark.parametrize(
    "mutant", [known for known in MUTANTS if not known.quick], ids=lambda known: known.name
)
def test_a_deliberate_bug_is_found(mutant: Mutant) -> None:
    _found(mutant)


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
    same = Mutant("none", "Volume.take", "def take", "def take", frozenset())
    assert not hunt(same, seeds=6).rule


def test_each_mutant_without_a_script_has_a_plan_that_loads() -> None:
    names = json.loads(FOUND_BY.read_text())
    assert set(names) == {each.name for each in MUTANTS if not each.is_directed}
    assert set(names.values()) == {path.name for path in PLANS.iterdir()}
    for path in PLANS.iterdir():
        assert all(step.action in ACTIONS for step in stored_plans.loads(path.read_text()).steps)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(6))
def test_the_product_as_it_is_survives_the_stored_plans(part: int) -> None:
    for path in sorted(PLANS.iterdir())[part::6]:
        assert not run_plan(stored_plans.loads(path.read_text())).failure, path.name
