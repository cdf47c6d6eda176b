"""A volume keeps its place in a store, whichever other volumes have had its name."""

import dataclasses
import random
import secrets
from collections import Counter

import pytest

from repl.backup.history import choosing, deletions, lines
from tests.backup.model.names import Names


def play(seed, monkeypatch):
    monkeypatch.setattr(secrets, "token_bytes", random.Random(f"ids {seed}").randbytes)
    world = Names(seed)
    try:
        world.play()
    except AssertionError as error:
        error.add_note("\n".join([f"seed {seed}", *world.story]))
        raise
    return world.seen


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 300), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_no_restored_copy_hides_its_original_or_passes_for_it(seeds, monkeypatch):
    seen = sum((play(seed, monkeypatch) for seed in seeds), Counter())
    assert {"latest", "LINES_COMPETE"} <= seen.keys()


def _without_after(*arguments, users=deletions.DeletionMarks.users):
    return [dataclasses.replace(each, after="") for each in users(*arguments)]


def _renamed_without_after(store, fates, _newest_id, rename=deletions._rename_successors):
    rename(store, fates, "")


#: Each rule that is taken out, and the checker that must notice it.
FAULTS = {
    "latest goes by the name alone": (
        (choosing, "_of_undeleted", lambda *_: []),
        "is of another volume",
    ),
    "an undelete has no time": (
        (deletions.DeletionMarks, "users", _without_after),
        "is left out",
    ),
    "the rename of an undeleted volume has no time": (
        (deletions, "_rename_successors", _renamed_without_after),
        "is left out",
    ),
    "a copy succeeds a volume that was renamed since": (
        (lines, "_was_renamed_since", lambda *_: False),
        "is left out|is of another volume",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_checkers_notice_a_rule_that_is_taken_out(fault, monkeypatch):
    patch, finding = FAULTS[fault]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=finding):
        [play(seed, monkeypatch) for seed in range(400)]
