"""A seed means the same rounds everywhere, and every fault has its turn."""

from __future__ import annotations

import math

from tests.torture.faults import FAULTS
from tests.torture.plan import (
    KINDS,
    LASTING,
    LASTS_MAX_S,
    LASTS_MIN_S,
    ONLY_FIRST,
    SPREAD_S,
    WEIGHTS,
    Kind,
    Verb,
    plan_round,
)

ROUNDS = range(1, 400)


def test_a_seed_and_a_number_give_one_plan() -> None:
    assert [plan_round(7, n) for n in ROUNDS] == [plan_round(7, n) for n in ROUNDS]
    assert plan_round(7, 1) != plan_round(8, 1)
    assert plan_round(7, 1) != plan_round(7, 2)


def test_every_kind_has_a_weight_and_a_fault_and_is_drawn() -> None:
    assert set(WEIGHTS) == set(FAULTS) == set(Kind)
    assert set(Kind) == KINDS["manual"] | KINDS["etcd"]
    for kinds in KINDS.values():
        plans = [plan_round(1, number, kinds) for number in ROUNDS]
        assert {strike.kind for plan in plans for strike in plan.strikes} == kinds


def test_an_operator_vouches_only_as_the_first_fault_of_a_round() -> None:
    for number in ROUNDS:
        later = plan_round(3, number).strikes[1:]
        assert not [strike for strike in later if strike.kind in ONLY_FIRST]


def test_strikes_come_in_order_and_within_their_bounds() -> None:
    for number in ROUNDS:
        strikes = plan_round(5, number).strikes
        times = [strike.at_s for strike in strikes]
        assert times == sorted(times) and times[0] == 0.0 and times[-1] <= SPREAD_S
        passing = strikes[math.isinf(strikes[0].lasts_s) :]
        assert all(LASTS_MIN_S <= strike.lasts_s <= LASTS_MAX_S for strike in passing)


def test_every_sickness_lasts_in_some_round_alone_and_in_some_beside_other_faults() -> None:
    for kinds in KINDS.values():
        plans = [plan_round(1, number, kinds).strikes for number in ROUNDS]
        seen = {(first.kind, bool(rest)) for first, *rest in plans if math.isinf(first.lasts_s)}
        assert seen == {(kind, has_others) for kind in LASTING for has_others in (False, True)}


def test_a_fault_that_the_machine_cannot_make_is_never_planned() -> None:
    possible = frozenset(Kind) - {Kind.FILL_DISK}
    for number in ROUNDS:
        assert {strike.kind for strike in plan_round(1, number, possible).strikes} <= possible


def test_a_rollback_meets_every_fault_but_no_other_command_and_no_lasting_sickness() -> None:
    plans = [plan_round(1, number) for number in range(1, 2000)]
    assert {order.verb for plan in plans for order in plan.orders} == set(Verb)
    rollbacks = [p for p in plans if Verb.ROLLBACK in (order.verb for order in p.orders)]
    assert {plan.strikes[0].kind for plan in rollbacks} == KINDS["manual"]
    assert all(len(p.orders) == 1 and math.isfinite(p.strikes[0].lasts_s) for p in rollbacks)


def test_backups_and_prunes_meet_every_fault_and_are_killed_but_meet_no_rollback() -> None:
    plans = [plan for number in range(1, 2000) if (plan := plan_round(1, number)).jobs]
    assert {plan.strikes[0].kind for plan in plans} == KINDS["manual"]
    jobs = {(j.is_prune, j.at_primary, not j.killed_after_s) for plan in plans for j in plan.jobs}
    assert len(jobs) == 8
    assert Verb.ROLLBACK not in {order.verb for plan in plans for order in plan.orders}


def test_silent_damage_meets_every_fault_that_leaves_both_replicas() -> None:
    plans = [plan for number in range(1, 2000) if (plan := plan_round(1, number)).rotten]
    kinds = {strike.kind for plan in plans for strike in plan.strikes}
    assert kinds == KINDS["manual"] - {Kind.ROLL_BACK, Kind.BLANK}
