"""Deliberate bugs in the migration rule. `mutant.py` says how to write one."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant
from tests.sim.violation import Rule

_TESTS = "tests/core/holder/test_migration.py"

_BY_SEEDS = tuple(
    mutant(name, function, old, new, Rule.HOLDER, features="migrations")
    for name, function, old, new in (
        (
            "keep-the-leaving-holder-connected",
            "Holding._start",
            "volume.outbox.dismissal = self._dismissal",
            "self._is_dismissed = True",
        ),
        (
            "admit-the-leaving-holder-again",
            "Holding.judge_client",
            "self.state.is_changing or is_leaving or",
            "self.state.is_changing or",
        ),
        (
            "close-the-holder-that-stays",
            "Holding._start",
            "if len(leaving) == len(former.current):",
            "if True:",
        ),
        (
            "release-both-holders",
            "Holding.release",
            "holds.without(node) if is_meant",
            "holds.keeping() if is_meant",
        ),
    )
)
#: A seed seldom has the one command, or the power loss, that these need.
_BY_TESTS = tuple(
    Mutant(name, function, old, new, frozenset(), unit_tests=f"{_TESTS}::{test}")
    for name, function, old, new, test in (
        (
            "join-any-holder",
            "Holding.acquire_beside",
            "others != [beside]",
            "len(others) > 1",
            "test_a_node_that_does_not_hold_cannot_be_joined",
        ),
        (
            "let-one-of-two-holders-acquire-alone",
            "Holding.acquire",
            "holds.without(node).current and not force",
            "holds.current and holds.of(node) is None and not force",
            "test_two_holders_keep_out_every_other_acquire",
        ),
        (
            "keep-a-shared-hold-through-a-power-loss",
            "VolumeRecord.open",
            "self.holds.last_number if voids_hold",
            "self.hold.number if voids_hold",
            "test_a_power_loss_of_both_replicas_ends_every_hold",
        ),
    )
)

MUTANTS: tuple[Mutant, ...] = (*_BY_SEEDS, *_BY_TESTS)
