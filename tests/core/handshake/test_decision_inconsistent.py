"""Inconsistent copies in the handshake: who may bring whom up to date, and who needs a person."""

from __future__ import annotations

from dataclasses import replace

from repl.core.handshake.decision import Action, decide
from tests.core.handshake.test_decision import COMMON, HIGH, LOW, MINE_ID, hello, newer


def test_the_newer_copy_being_inconsistent_is_refused() -> None:
    low = replace(hello(LOW, HIGH, newer(MINE_ID, True, LOW)), inconsistent=True)
    decision = decide(low, hello(HIGH, LOW, COMMON))
    assert decision.rule == "newer-is-inconsistent"
    assert decision.cause.fields["node"] == low.node and "--lose-data" in str(decision.cause.advice)
    assert str(decision.cause.advice).endswith("replctl volume adopt r0 --discard")


def test_the_newer_copy_being_inconsistent_gives_way_if_it_answered_nobody() -> None:
    """Its disk failed right after its promotion: the other copy has all that was promised."""
    low = replace(hello(LOW, HIGH, newer(MINE_ID, False, LOW)), inconsistent=True)
    high = hello(HIGH, LOW, COMMON)
    assert decide(low, high).action is Action.YIELD
    assert decide(high, low).action is Action.AWAIT_YIELD


def test_two_inconsistent_copies_are_refused() -> None:
    low = replace(hello(LOW, HIGH, COMMON), inconsistent=True)
    high = replace(hello(HIGH, LOW, COMMON), inconsistent=True)
    assert decide(low, high).rule == "both-inconsistent"


def test_a_primary_is_demoted_before_the_newer_inconsistent_copy_is_forced() -> None:
    low = replace(hello(LOW, HIGH, newer(MINE_ID, True, LOW)), inconsistent=True)
    high = replace(hello(HIGH, LOW, COMMON), is_primary=True)
    steps = [(step.node, step.command) for step in decide(low, high).cause.advice]
    forced = (low.node, "replctl promote r0 --lose-data r0 --accept-half-copied")
    assert steps.index((high.node, "replctl demote r0")) < steps.index(forced)
