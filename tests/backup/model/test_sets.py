"""Retention and `latest` keep their promises about sets, and the checkers would notice if not."""

import random
import secrets
from collections import Counter

import pytest

from repl.backup.history import lines
from repl.backup.restoring import instants
from repl.backup.upkeep import retention, sets
from tests.backup.model.sets import SetWorld


def play(seed, monkeypatch):
    monkeypatch.setattr(secrets, "token_bytes", random.Random(f"ids {seed}").randbytes)
    world = SetWorld(seed)
    try:
        world.play()
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise
    return world.seen


@pytest.mark.parametrize(
    "seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_sets_are_kept_and_deleted_whole_and_only_complete_ones_count(seeds, monkeypatch):
    seen = sum((play(seed, monkeypatch) for seed in seeds), Counter())
    assert {"set expired", "backup expired", "passed over", "mixed"} <= seen.keys()


def _only_named_members(store, backups):
    return [*backups, *store.manifests_of(it.id for each in backups for it in each.others)]


FAULTS = {
    "a set is taken apart": (sets.Sets, "members_of", lambda _, ids: set(ids)),
    "the newest complete set is deleted": (sets.Sets, "_is_replaced", lambda *_: True),
    "fewer are left|newest complete set": (sets, "_is_sound", lambda *_: True),
    "the latest is not|the status has a part": (lines, "missing_set_members", lambda *_: []),
    "mixed in silence": (instants, "warnings_for_one", lambda *_: []),
    "a remnant stays": (retention, "with_whole_sets", _only_named_members),
}


@pytest.mark.slow
@pytest.mark.parametrize("verdict", FAULTS)
def test_the_checkers_notice_a_rule_that_is_taken_out(verdict, monkeypatch):
    monkeypatch.setattr(*FAULTS[verdict])
    with pytest.raises(AssertionError, match=verdict):
        all(play(seed, monkeypatch) for seed in range(50))
