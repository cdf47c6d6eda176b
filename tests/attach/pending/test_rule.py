"""The pending-release rule keeps its promises, and needs each of its conditions for that."""

from dataclasses import replace

import pytest

from repl.api.commands import Release
from repl.attach import completion
from repl.attach.pending.rule import Next, next_step
from tests.attach.pending.model import Violation, explore

DEPTH = 6


def test_no_order_of_events_harms_a_user_or_leaves_a_hold():
    steps = set()
    explore(DEPTH, lambda at: at.pending and steps.add(next_step(at.pending, at.device)))
    assert steps == set(Next)


def blind_to(**facts):
    return lambda pending, device: next_step(pending, device and replace(device, **facts))


def for_any_device(pending, device):
    return next_step(pending, device and replace(device, monitor=pending.monitor))


def release_without(field):
    return lambda **given: Release(**{key: given[key] for key in given.keys() - {field}})


MUTANTS = {
    "open devices go": ("next_step", blind_to(is_in_use=False), "open-device"),
    "frozen devices go": ("next_step", blind_to(is_frozen=False), "blocked-activation"),
    "a failing attach cancels": ("next_step", blind_to(is_changing=False), "never-completed"),
    "newer devices go": ("next_step", for_any_device, "active-device"),
    "the hold goes first": ("next_step", lambda *_: Next.RELEASE, "unflushed"),
    "any number will do": ("Release", release_without("number"), "active-hold"),
    "any volume will do": ("Release", release_without("volume_id"), "active-hold"),
}


@pytest.mark.parametrize(("name", "mutant", "check"), MUTANTS.values(), ids=MUTANTS)
def test_the_model_finds_a_condition_that_is_taken_out(monkeypatch, name, mutant, check):
    monkeypatch.setattr(completion, name, mutant)
    with pytest.raises(Violation, match=check):
        explore(DEPTH)
