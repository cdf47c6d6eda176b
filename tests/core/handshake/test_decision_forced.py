"""A copy that was promoted as it was (`--lose-data`) meets a node that was primary all along."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core.handshake.decision import MIRROR, TARGET_ACTIONS, Action, decide
from repl.core.model.lineage import Origin
from tests.core.asking import LOSE_DATA, promote
from tests.core.handshake.test_decision import (
    COMMON,
    HIGH,
    LOW,
    MEETINGS,
    MINE_ID,
    THEIRS_ID,
    forced,
    generation,
    hello,
)
from tests.core.pair_of_cores import established_pair


def test_a_copy_promoted_as_it_was_is_never_copied_over_a_primary() -> None:
    met = 0
    for low, high in MEETINGS:
        action = decide(low, high).action
        for mine, theirs, told in ((low, high, action), (high, low, MIRROR[action])):
            serves = mine.is_primary and not mine.inconsistent
            if serves and theirs.lineage == forced(THEIRS_ID, HIGH):
                met += 1
                assert told not in TARGET_ACTIONS, (low, high)
    assert met


@pytest.mark.parametrize(("led_by", "kept"), [(HIGH, True), (LOW, False)])
def test_what_the_forced_copy_led_and_names_no_more_counts_as_answered(
    led_by: int, kept: bool
) -> None:
    # Only the record of the one that led it said so, and that one has left it out.
    low = hello(LOW, HIGH, (generation(2, MINE_ID, primary=led_by), *COMMON))
    high = hello(HIGH, LOW, forced(THEIRS_ID, HIGH))
    assert decide(low, high).action is (Action.SPLIT_BRAIN if kept else Action.YIELD)
    assert decide(high, low).action is (Action.SPLIT_BRAIN if kept else Action.AWAIT_YIELD)


def test_a_forced_generation_does_not_stand_in_for_a_removed_one_of_its_counter() -> None:
    # The high node may have the last copy of the writes of its removed generation 2.
    own = generation(3, THEIRS_ID, members=(HIGH,), primary=HIGH)
    high = hello(HIGH, LOW, (replace(own, origin=Origin.DATA_LOST), *COMMON))
    low = hello(LOW, HIGH, forced(MINE_ID, LOW))
    assert decide(high, low).action is Action.SPLIT_BRAIN


def test_a_primary_goes_on_alone_before_it_is_a_side_of_the_fork() -> None:
    low = hello(LOW, HIGH, (generation(2, MINE_ID, primary=LOW, answered=True), *COMMON))
    low = replace(low, is_primary=True)
    high = hello(HIGH, LOW, forced(THEIRS_ID, HIGH))
    assert (decide(low, high).action, decide(high, low).action) == (Action.PART, Action.AWAIT_PART)
    own = generation(3, MINE_ID + 100, members=(LOW,), primary=LOW, answered=True)
    parted = replace(low, lineage=(own, *low.lineage))
    assert decide(parted, high).action is Action.SPLIT_BRAIN


def test_a_disk_that_fails_while_its_primary_meets_a_forced_copy_is_marked_as_failed() -> None:
    pair = established_pair()
    pair.cut()
    assert promote(pair.beta, LOSE_DATA) == ""
    pair.alpha.hold_commits = True
    pair.connect()
    pair.run()
    pair.alpha.begin_turn().disk_failed("test")
    pair.alpha.hold_commits = False
    pair.run()
    assert pair.alpha.metadata.record.everything_suspect
