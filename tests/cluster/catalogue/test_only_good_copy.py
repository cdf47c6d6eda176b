"""No planned change of three replicas gives up the only good copy, whenever the damage is found.

The replica on c is to leave. At each step of the change in turn, a and b turn out damaged.
"""

from __future__ import annotations

import enum
import itertools

import pytest

from repl.cluster.catalogue.model.entries import NodeState
from repl.cluster.catalogue.placement.handovers import Exchange, Switch
from repl.cluster.catalogue.placement.stalls import Stall
from tests.cluster.catalogue.test_third_replica import (
    REPLACE_AFTER_S,
    decide,
    handover,
    move,
    set_replicas,
    set_state,
)
from tests.cluster.catalogue.three import Cluster

#: More than any change takes.
STEPS = 12
CHANGES = {
    "move": lambda cluster: move(cluster, "c", "d"),
    "drain": lambda cluster: set_state(cluster, "c", NodeState.EVACUATED),
    "shrink": lambda cluster: set_replicas(cluster, 2),
}


class Fate(enum.Enum):
    """What becomes of c when the damage is found."""

    RUNS = enum.auto()
    RESTARTS = enum.auto()
    IS_DOWN = enum.auto()
    IS_CLOSED = enum.auto()
    #: It replicates, but has not reached etcd for `replace_after`.
    LACKS_ETCD = enum.auto()
    LACKS_ETCD_AND_RESTARTS = enum.auto()


class Flaw(enum.Enum):
    """Why a or b has no good copy."""

    DAMAGED = enum.auto()
    #: That is what a restart leaves of a damaged snapshot.
    UNVERIFIED = enum.auto()
    #: It lacks the snapshot, because a damaged one is not copied.
    LACKING = enum.auto()


#: If both lack the snapshot, there is no damage, and the request needs a confirmation instead.
FLAWS = [
    each for each in itertools.combinations_with_replacement(Flaw, 2) if each[0] != Flaw.LACKING
]


class Change:
    """A planned change, with workers that follow the entry."""

    def __init__(self, kind, roles):
        self.cluster = Cluster().create(roles)
        #: The primary, the secondary and the follower.
        self.roles = list(roles)
        self.absent = set()
        #: For how long the primary has missed a replica that is not in sync.
        self.away_s = 1.0
        self.fate = Fate.RUNS
        self.flaws = {}
        CHANGES[kind](self.cluster)

    @property
    def is_over(self):
        return bool(self.cluster.volume.retired)

    def find_damage(self, flaws, fate):
        self.flaws = dict(zip("ab", flaws, strict=True))
        self.fate = fate
        if fate not in (Fate.RUNS, Fate.LACKS_ETCD):
            self.absent.add("c")
        if fate is Fate.IS_DOWN:
            self.cluster.silent_s["c"] = self.away_s = REPLACE_AFTER_S / 2
        if fate in (Fate.LACKS_ETCD, Fate.LACKS_ETCD_AND_RESTARTS):
            self.cluster.silent_s["c"] = REPLACE_AFTER_S

    def run(self, steps):
        for _step in range(steps):
            if self.is_over:
                return
            self._follow_entry()
            self._report()
            self._decide()
            self._hand_over()

    def _follow_entry(self):
        volume = self.cluster.volume
        linked = list(volume.nodes_without(volume.excluded))
        if volume.move and volume.excluded:
            linked.append(volume.move.newcomer.node)
        linked = [node for node in linked if node not in self.absent]
        staying = [node for node in self.roles if node in linked]
        # A node joins one step after another has left.
        joining = [node for node in linked if node not in staying and staying == self.roles]
        self.roles = staying + joining

    def _report(self):
        self.cluster.run("".join(self.roles))
        for node, flaw in self.flaws.items():
            self.cluster.change_replica(
                node, has_damage=flaw is Flaw.DAMAGED, has_unverified=flaw is Flaw.UNVERIFIED
            )
        self.cluster.change_replica("c", is_closed=self.fate is Fate.IS_CLOSED)

    def _decide(self):
        if not self._has_etcd:
            return
        missed = set(self.cluster.volume.nodes) - set(self.roles)
        absences = dict.fromkeys(missed, Stall(self.away_s, self.away_s))
        lacking = tuple(node for node in self.roles[:2] if self.flaws.get(node) is Flaw.LACKING)
        decide(self.cluster, absences=absences, lacking=lacking)

    @property
    def _has_etcd(self):
        return self.cluster.view.is_up(self.roles[0])

    def _hand_over(self):
        if self.is_over or len(self.roles) < 2 or not self._has_etcd:
            return
        primary, secondary, *follower = self.roles
        due = handover(self.cluster)
        if isinstance(due, Switch):
            self.roles = [secondary, primary, *follower]
        elif isinstance(due, Exchange):
            self.roles = [primary, *follower, secondary]


def damaged_changes(kind, fate, flaws=(Flaw.DAMAGED, Flaw.DAMAGED)):
    """Yield the change with each order of roles, and with the damage found at each of its steps."""
    for roles in itertools.permutations("abc"):
        for steps in range(STEPS):
            change = Change(kind, "".join(roles))
            change.run(steps)
            if change.is_over:
                break
            change.find_damage(flaws, fate)
            change.run(STEPS)
            yield change


each_change = pytest.mark.parametrize("kind", CHANGES)


@each_change
@pytest.mark.parametrize("fate", Fate)
@pytest.mark.parametrize("flaws", FLAWS, ids=lambda flaws: "-".join(each.name for each in flaws))
def test_the_only_good_copy_is_kept(kind, fate, flaws):
    changes = damaged_changes(kind, fate, flaws)
    assert {"c" in each.cluster.volume.nodes for each in changes} == {True}


@each_change
@pytest.mark.parametrize("fate", [Fate.RUNS, Fate.IS_DOWN, Fate.IS_CLOSED])
def test_the_change_ends_once_the_damage_is_gone(kind, fate):
    for change in damaged_changes(kind, fate):
        change.flaws = {}
        change.run(STEPS)
        assert change.is_over


@each_change
def test_the_change_ends_once_the_node_has_had_its_time(kind):
    for change in damaged_changes(kind, Fate.IS_DOWN):
        change.cluster.silent_s["c"] = change.away_s = REPLACE_AFTER_S
        change.run(STEPS)
        assert change.is_over
