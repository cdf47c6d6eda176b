"""The transitions of the state of one snapshot's copy."""

import pytest

from repl.core.snapshots.copy_state import SOUND, Comparison, CopyState, CopyStates, Damage

LISTED = CopyState(Damage.LISTED)
TO_REPLACE = CopyState(Damage.TO_REPLACE)
UNEQUAL = CopyState(comparison=Comparison.UNEQUAL)
DISPUTED = CopyState(Damage.LISTED, Comparison.DISPUTED)
REOPENED = CopyState(Damage.TO_REPLACE, Comparison.REOPENED)


@pytest.mark.parametrize("before", [SOUND, LISTED, TO_REPLACE])
def test_damage_that_a_read_meets_has_the_copy_replaced(before):
    assert before.after_damage(replaces=True) == TO_REPLACE


@pytest.mark.parametrize(("before", "after"), [(SOUND, LISTED), (TO_REPLACE, TO_REPLACE)])
def test_a_verify_neither_starts_nor_stops_a_replacement(before, after):
    assert before.after_damage(replaces=False) == after


@pytest.mark.parametrize("before", [LISTED, DISPUTED])
def test_a_heal_has_listed_damage_replaced(before):
    assert before.after_heal().damage is Damage.TO_REPLACE


@pytest.mark.parametrize("before", [UNEQUAL, DISPUTED])
def test_a_comparison_is_repeated_only_after_a_heal(before):
    assert not before.is_comparable
    assert before.after_heal().is_comparable


@pytest.mark.parametrize(("before", "is_damaged"), [(REOPENED, False), (TO_REPLACE, True)])
def test_equal_copies_end_only_the_damage_of_a_dispute(before, is_damaged):
    assert before.after_match().is_damaged is is_damaged


def test_a_failed_comparison_does_not_turn_a_dispute_into_bad_blocks():
    assert not REOPENED.after_mismatch().has_bad_blocks


@pytest.mark.parametrize("before", [TO_REPLACE, UNEQUAL, DISPUTED, REOPENED])
def test_a_fetched_copy_is_sound_once_its_doubt_has_ended(before):
    assert before.after_fetch().pruned(is_held=True, is_doubted=False) == SOUND


def test_the_damage_of_a_deleted_snapshot_is_forgotten():
    copies = CopyStates()
    copies[1] = DISPUTED
    copies[2] = DISPUTED
    copies.prune(held={2}, doubted={2})
    assert (copies[1], copies[2]) == (SOUND, DISPUTED)
