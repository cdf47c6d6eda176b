"""A copy that is behind: brought by the map where that reaches back so far, else compared."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core.handshake.decision import Action, decide
from tests.core.handshake.test_decision import (
    COMMON,
    HIGH,
    LOW,
    MINE_ID,
    ROOT,
    ROOT_ID,
    STRANGER,
    THEIRS_ID,
    generation,
    hello,
    newer,
    newest,
)


@pytest.mark.covers("drbd/resync")
def test_an_ancestor_is_target_of_a_map_copy() -> None:
    low = hello(LOW, HIGH, COMMON)
    high = replace(
        hello(HIGH, LOW, newer(THEIRS_ID, True, HIGH)), base_from=ROOT_ID, base_to=ROOT_ID
    )
    assert decide(low, high).action is Action.RESYNC_TARGET


@pytest.mark.covers("drbd/resync-to-older")
def test_an_ancestor_without_a_valid_base_is_compared_wholly() -> None:
    decision = decide(hello(LOW, HIGH, COMMON), hello(HIGH, LOW, newer(THEIRS_ID, True, HIGH)))
    assert (decision.action, decision.rule) == (Action.FULL_TARGET, "ancestor-without-base")


def test_a_map_of_what_changed_lately_is_not_enough_for_an_older_copy() -> None:
    lineage = newest(HIGH, THEIRS_ID)
    low, high = hello(LOW, HIGH, COMMON), hello(HIGH, LOW, lineage)
    for base_from, action in ((ROOT_ID, Action.RESYNC_TARGET), (THEIRS_ID, Action.FULL_TARGET)):
        based = replace(high, base_from=base_from, base_to=lineage[0].id)
        assert decide(low, based).action is action


@pytest.mark.covers("field/reused-peer-slot")
def test_a_base_for_another_node_is_not_valid() -> None:
    low = hello(LOW, HIGH, COMMON)
    high = replace(
        hello(HIGH, STRANGER, newer(THEIRS_ID, True, HIGH)),
        tokens=(),
        base_from=ROOT_ID,
        base_to=ROOT_ID,
    )
    assert decide(replace(low, tokens=()), high).rule == "ancestor-without-base"


def test_interrupted_announcement_costs_no_full_copy() -> None:
    """The joining generation is stored by one side only: a map copy, no full one, no fork."""
    joined = generation(3, MINE_ID, answered=True)
    alone = generation(2, THEIRS_ID, members=(LOW,), answered=True)
    low = replace(hello(LOW, HIGH, (joined, alone, ROOT)), base_from=ROOT_ID, base_to=joined.id)
    assert decide(low, hello(HIGH, LOW, COMMON)).action is Action.RESYNC_SOURCE
    assert decide(low, hello(HIGH, LOW, (joined, alone, ROOT))).rule == "equal"


def test_primary_as_ancestor() -> None:
    """A primary that finds itself behind is the target, like anybody."""
    low = replace(hello(LOW, HIGH, COMMON), is_primary=True)
    high = replace(
        hello(HIGH, LOW, newer(THEIRS_ID, True, HIGH)), base_from=ROOT_ID, base_to=ROOT_ID
    )
    assert decide(low, high).action is Action.RESYNC_TARGET
