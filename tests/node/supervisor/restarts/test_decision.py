"""The steps of a restart, for every set of waiting replicas and every place of an interruption."""

from dataclasses import replace
from itertools import combinations

import pytest

from repl.node.supervisor.restarts import decision
from repl.node.supervisor.restarts.decision import Action, Condition, Role, Sight, Turn

LAYOUTS = {
    "pair": (Role.PRIMARY, Role.SECONDARY),
    "no primary": (Role.SECONDARY, Role.SECONDARY),
    "three": (Role.PRIMARY, Role.SECONDARY, Role.FOLLOWER),
}
CASES = [
    pytest.param(roles, "".join(waiting), id=f"{name}-{''.join(waiting)}")
    for name, roles in LAYOUTS.items()
    for count in range(len(roles) + 1)
    for waiting in combinations("abc"[: len(roles)], count)
]


def replicas(roles, waiting):
    return [
        Sight(node, Condition.READY, role, node, ("cache",) if node in waiting else ())
        for node, role in zip("abc", roles, strict=False)
    ]


def play(sights, steps_max=None):
    """Run a restart of the waiting replicas. Return each step with what it found, and the end."""
    taken = []
    for turn in decision.plan(decision.begin(sights, only_pending=True), sights)[:steps_max]:
        taken.append((turn, sights))
        sights = decision.after(turn, sights)
        if turn.action is Action.RESTART:
            sights = [replace(e, pending=()) if e.node == turn.node else e for e in sights]
    return taken, sights


def restarts(taken):
    return sorted(turn.node for turn, _ in taken if turn.action is Action.RESTART)


@pytest.mark.parametrize(("roles", "waiting"), CASES)
def test_each_waiting_replica_restarts_once_however_the_command_is_interrupted(roles, waiting):
    for steps in range(10):
        first, sights = play(replicas(roles, waiting), steps)
        second, _ = play(sights)
        assert restarts(first + second) == list(waiting)


@pytest.mark.parametrize(("roles", "waiting"), CASES)
def test_only_a_spare_replica_stops(roles, waiting):
    spare = Role.FOLLOWER if len(roles) == 3 else Role.SECONDARY
    for turn, sights in play(replicas(roles, waiting))[0]:
        if turn.action is Action.RESTART:
            assert next(each.role for each in sights if each.node == turn.node) is spare


@pytest.mark.parametrize(("roles", "waiting"), CASES)
def test_all_roles_return(roles, waiting):
    assert tuple(each.role for each in play(replicas(roles, waiting))[1]) == roles


def test_the_follower_never_serves():
    taken, _ = play(replicas(LAYOUTS["three"], "abc"))
    assert [turn.node for turn, _ in taken if turn.action is Action.SWITCH] == ["b", "a"]


def test_a_failover_beside_the_restart_of_a_secondary_is_not_undone():
    course = decision.begin(replicas(LAYOUTS["pair"], "b"), only_pending=True)
    sights = decision.after(Turn(Action.RESTART, "b"), replicas(LAYOUTS["pair"][::-1], ""))
    assert decision.next_turn(course, sights) is None


@pytest.mark.parametrize(
    "roles",
    [
        (Role.PRIMARY, Role.PRIMARY),
        (Role.PRIMARY, Role.FOLLOWER),
        (Role.PRIMARY, Role.FOLLOWER, Role.FOLLOWER),
        (Role.SECONDARY, Role.SECONDARY, Role.FOLLOWER),
    ],
)
def test_reports_from_different_instants_allow_no_step(roles):
    assert not decision.are_roles_settled(replicas(roles, ""))


def test_one_replica_that_is_not_ready_decides():
    for condition in set(Condition) - {Condition.READY}:
        sights = [*replicas(LAYOUTS["pair"], ""), Sight("c", condition)]
        assert decision.worst(sights).node == "c"
