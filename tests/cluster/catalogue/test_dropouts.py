"""When a replica keeps dropping out, and when the primary moves it for that."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.cluster.catalogue.model.entries import NodeState, Setback
from repl.cluster.catalogue.placement import rebuilding, third_replica
from repl.cluster.catalogue.placement.dropouts import (
    MEMORY_S,
    RECOVERED_S,
    SAME_DROPOUT_S,
    STEP_S_MAX,
    History,
    Presence,
    Series,
)
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from tests.cluster.catalogue.three import Cluster

AFTER_S = 1800
#: For how long a replica is in sync, and then away.
CYCLES = st.lists(st.tuples(st.integers(30, 3000), st.integers(1, 60)), min_size=3, max_size=12)
ANYTHING = st.lists(st.tuples(st.sampled_from(Presence), st.integers(0, 40), st.booleans()))


class Timeline:
    def __init__(self):
        self.history = History()
        self.now_s = 0

    def stay(self, presence, for_s, reaches_others=True):
        for passed_s in range(for_s + 1) if presence is Presence.LOST else (0, for_s):
            self.history.observe(self.now_s + passed_s, presence, reaches_others=reaches_others)
        self.now_s += for_s

    def drop(self, cycles, reaches_others=True):
        for present_s, away_s in cycles:
            self.stay(Presence.IN_SYNC, present_s)
            self.stay(Presence.LOST, away_s, reaches_others)
        self.stay(Presence.IN_SYNC, 0)
        return self

    def series(self, later_s=0):
        return self.history.series(self.now_s + later_s)


@given(CYCLES)
def test_absences_add_up_across_returns(cycles):
    assert Timeline().drop(cycles).series() == Series(len(cycles), sum(s for _, s in cycles))


@given(CYCLES)
def test_two_dropouts_are_no_series(cycles):
    assert Timeline().drop(cycles[:2]).series() is None


@given(CYCLES)
def test_no_time_counts_while_the_primary_reaches_no_other_node(cycles):
    assert Timeline().drop(cycles, reaches_others=False).series() == Series(len(cycles), 0)


@given(CYCLES, st.integers(0, 5))
def test_an_absence_that_is_excused_at_any_time_never_counts(cycles, unexplained_s):
    timeline = Timeline()
    for present_s, away_s in cycles:
        timeline.stay(Presence.IN_SYNC, present_s)
        timeline.stay(Presence.LOST, unexplained_s)
        timeline.stay(Presence.EXCUSED, 1)
        timeline.stay(Presence.LOST, away_s)
        assert timeline.series() is None


@given(ANYTHING)
def test_a_series_never_has_more_than_what_happened(stays):
    timeline = Timeline().drop([(60, 1)] * 3)
    most_s = 3
    for presence, for_s, reaches_others in stays:
        timeline.stay(presence, for_s, reaches_others)
        if presence is Presence.AWAITED or (presence is Presence.LOST and reaches_others):
            most_s += for_s
        if series := timeline.series():
            assert series.unusable_s <= most_s
            assert series.dropouts <= 1 + timeline.now_s / SAME_DROPOUT_S
    assert timeline.series(later_s=MEMORY_S) is None


@given(st.integers(30, 7 * 3600))
def test_a_regular_series_lasts_until_its_next_dropout(interval_s):
    assert Timeline().drop([(interval_s, 5)] * 3).series(later_s=interval_s)


def test_a_repaired_replica_recovers_by_itself():
    assert Timeline().drop([(300, 20)] * 10).series(later_s=RECOVERED_S) is None


def test_only_the_last_day_adds_up():
    assert Timeline().drop([(3590, 10)] * 72).series() == Series(24, 240)


def test_a_burst_is_one_dropout():
    assert Timeline().drop([(2, 2)] * 7).series() is None


def test_a_pause_of_the_observer_does_not_add_up():
    timeline = Timeline().drop([(60, 0)] * 3)
    timeline.stay(Presence.LOST, 0)
    timeline.now_s += AFTER_S
    timeline.stay(Presence.LOST, 0)
    assert timeline.series().unusable_s == STEP_S_MAX


# The move.

each_role = pytest.mark.parametrize("nodes", ["ab", "abc", "acb"])


def decide(cluster, unusable_s=AFTER_S, replace_after_s=AFTER_S):
    """Let a decide, while the replica on b keeps dropping out."""
    report = cluster.replica("a")
    unstable_s = {"b": unusable_s}
    primary = Primary("a", report, (1,), Stall(), False, replace_after_s, unstable_s=unstable_s)
    rules = third_replica if cluster.volume.has_three else rebuilding
    return rules.decide(cluster.view, cluster.volume, primary, cluster.random_id)


@each_role
@given(st.integers(0, 3600), st.sampled_from([0, 60, AFTER_S]))
def test_an_ordinary_move_begins_at_replace_after(nodes, unusable_s, replace_after_s):
    decided = decide(Cluster().create(nodes), unusable_s, replace_after_s)
    if 0 < replace_after_s <= unusable_s:
        assert (decided.move.leaving, decided.move.is_replacement) == ("b", False)
    else:
        assert decided is None


def drain(cluster, node):
    cluster.write(replace(cluster.catalogue.nodes[node], state=NodeState.DRAINED))


def cancel(cluster):
    cluster.write(replace(cluster.volume, setbacks=(Setback("b", "d", False),)))
    cluster.run("".join(cluster.volume.nodes))


OBSTACLES = {
    "paused": lambda cluster: cluster.change_replica("a", is_failover_paused=True),
    "many down": lambda cluster: [cluster.kill(node) for node in "ef"],
    "no spare": lambda cluster: [drain(cluster, node) for node in "cdef"],
    "drained": lambda cluster: drain(cluster, "b"),
    "primary drained": lambda cluster: drain(cluster, "a"),
    "not in sync": lambda cluster: cluster.run("".join(cluster.volume.nodes[:-1])),
    "cancelled": cancel,
}


@each_role
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_the_replica_stays(nodes, obstacle):
    cluster = Cluster("abcdef").create(nodes)
    OBSTACLES[obstacle](cluster)
    assert decide(cluster) is None


@each_role
@pytest.mark.parametrize("obstacle", sorted(OBSTACLES.keys() - {"drained", "not in sync"}))
def test_the_obstacle_has_a_step(nodes, obstacle):
    cluster = Cluster("abcdef").create(nodes)
    OBSTACLES[obstacle](cluster)
    report = cluster.replica("a")
    primary = Primary("a", report, (1,), Stall(), False, AFTER_S, unstable_s={"b": AFTER_S})
    moves = rebuilding.unstable_moves(cluster.view, cluster.volume, primary, cluster.random_id)
    assert any(step.command for step in moves["b"].advice)


@each_role
def test_only_the_return_of_a_stable_replica_cancels_its_rebuild(nodes):
    cluster = Cluster().create(nodes)
    moving = decide(cluster)
    cluster.write(replace(moving, move=replace(moving.move, is_replacement=True)))
    cluster.run(nodes)
    assert decide(cluster, unusable_s=0).move.is_cancelled
    assert not (decide(cluster) or cluster.volume).move.is_cancelled
