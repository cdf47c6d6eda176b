"""`restore --all` picks the volumes that were running, and the newest backup of each."""

import random
import secrets
from collections import Counter

import pytest

from repl.backup.history import choosing, deletions, descent
from repl.backup.store import store
from tests.backup.model.recovery import Recovery


def play(seed, monkeypatch):
    monkeypatch.setattr(secrets, "token_bytes", random.Random(f"ids {seed}").randbytes)
    world = Recovery(seed)
    try:
        world.play()
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise
    return world.seen


@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 300), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_what_was_running_comes_back_and_nothing_else(seeds, monkeypatch):
    seen = sum((play(seed, monkeypatch) for seed in seeds), Counter())
    assert {"deleted", "undeleted", "restored", "LINES_COMPETE", "LATEST_SUPERSEDED"} <= seen.keys()


def _own_name_unless_deleted(marks, backup, _backed_up):
    return [] if marks.is_deleted(backup) else [deletions.Successor("", backup.volume)]


def _restored_onto_any_fork(store, _line):
    return [store.note(key)["restored"] for key in store.backend.keys(descent.RESTORES)]


#: Each rule that is taken out, and the checker that must notice it.
FAULTS = {
    "no deletion is read": (
        (deletions.DeletionMarks, "is_deleted", lambda *_: False),
        "a deleted volume comes back|refused needlessly",
    ),
    "an undelete cancels nothing": (
        (deletions.DeletionMarks, "users", _own_name_unless_deleted),
        "a running volume is left out",
    ),
    "only a bookmark records a restore": (
        (descent, "restored_ids", lambda *_: []),
        "refused needlessly|a deleted volume comes back",
    ),
    "a restore counts for every fork": (
        (descent, "restored_ids", _restored_onto_any_fork),
        "succeeds data that it never had",
    ),
    "no activation is read": (
        (choosing, "require_no_activation", lambda *_: None),
        "an activation is passed over",
    ),
    "the configuration has no copy": (
        (store, "CONFIGS", ("config",)),
        "makes the store unreadable",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_checkers_notice_a_rule_that_is_taken_out(fault, monkeypatch):
    patch, message = FAULTS[fault]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=message):
        [play(seed, monkeypatch) for seed in range(300)]
