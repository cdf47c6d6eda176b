"""Placement and rebuilding as pure decisions, also for 50 nodes and 2,000 volumes."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue, Creation, NodeEntry, NodeState, Trouble
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused
from tests.cluster.catalogue import three
from tests.support.replica_reports import report_with

GIB = 1 << 30
REPLACE_AFTER_S = 1800


class Cluster:
    """Nodes that do at once what the catalogue says. A move takes one round."""

    def __init__(self, nodes, volumes, zones):
        names = [f"n{number}" for number in range(nodes)]
        entries = [NodeEntry(n, f"{n}:7790", zone=f"z{i % zones}") for i, n in enumerate(names)]
        self.catalogue = Catalogue().merged(entries)
        self.reports = dict.fromkeys(names, NodeReport(backings="/srv", capacity_bytes=1000 * GIB))
        self.silent_s = dict.fromkeys(names, 0.0)
        self.is_paused = False
        self.random_id = itertools.count(1).__next__
        for number in range(volumes):
            order = orders.NewVolume(f"v{number}", (1 + number % 7) * GIB, Creation())
            self.write(replace(orders.create(self.view, order, "", self.random_id), creation=None))

    @property
    def view(self):
        return ClusterView(self.catalogue, self.reports, self.silent_s)

    def write(self, entry):
        self.catalogue = self.catalogue.merged([replace(entry, counter=entry.counter + 1)])

    def play_round(self):
        """Let each primary decide once. Return the codes of what holds rebuilding up."""
        codes, view = set(), self.view
        for volume in self.catalogue.live:
            up = [node for node in volume.nodes if view.is_up(node)]
            if not up:
                continue
            report = report_with(
                volume.name,
                counter=volume.counter,
                volume_id=volume.volume_id,
                is_serving=True,
                is_in_sync=len(up) == 2,
                is_failover_paused=self.is_paused,
                move="done" if volume.move else "",
            )
            node = volume.staying if volume.move else up[0]
            away_s = max(self.silent_s[each] for each in volume.nodes)
            primary = Primary(
                node, report, (1,), Stall(away_s, away_s), len(up) == 1, REPLACE_AFTER_S
            )
            decided = rebuilding.decide(view, volume, primary, self.random_id)
            if isinstance(decided, Trouble):
                codes.add(decided.code)
            elif decided is not None:
                self.write(decided)
                view = self.view
        moves = [each for each in self.catalogue.live if each.move]
        for busy in ([e.staying for e in moves], [e.move.newcomer.node for e in moves]):
            assert max(Counter(busy).values(), default=0) <= rebuilding.MOVES_PER_NODE_MAX
        return codes

    def settle(self):
        while True:
            before, codes = self.catalogue, self.play_round()
            if self.catalogue is before:
                return codes

    def replicas(self):
        return Counter(node for each in self.catalogue.live for node in each.nodes)


@pytest.mark.parametrize(
    ("dead", "silent_s", "is_paused", "is_removed", "is_rebuilt", "codes"),
    [
        (["n0"], REPLACE_AFTER_S, False, False, True, set()),
        (["n0"], REPLACE_AFTER_S - 1, False, False, False, set()),
        (["n0"], REPLACE_AFTER_S, True, False, False, {"HEALING_WAITS"}),
        (["n0", "n3"], REPLACE_AFTER_S, False, False, False, {"HEALING_WAITS"}),
        (["n0", "n3"], 60, True, True, True, set()),
    ],
)
def test_when_a_dead_node_is_replaced(dead, silent_s, is_paused, is_removed, is_rebuilt, codes):
    cluster = Cluster(nodes=6, volumes=24, zones=3)
    cluster.silent_s |= dict.fromkeys(dead, silent_s)
    cluster.is_paused = is_paused
    for node in dead if is_removed else ():
        cluster.write(orders.set_state(cluster.view, node, NodeState.REMOVED))
    assert cluster.settle() == codes
    assert all(not cluster.replicas()[node] for node in dead) == is_rebuilt


@pytest.mark.parametrize(("export", "is_refused"), [("any", True), ("primary", False)])
def test_a_replica_stays_while_its_node_forwards_clients(export, is_refused):
    cluster = Cluster(nodes=3, volumes=1, zones=3)
    cluster.write(orders.change(cluster.view, cluster.catalogue.named("v0"), [f"export={export}"]))
    volume = cluster.catalogue.named("v0")
    for replica in volume.replicas:
        report = report_with("v0", replica.id, is_in_sync=True, user="a client holds it")
        cluster.reports[replica.node] = replace(cluster.reports["n0"], replicas={"v0": report})
    cluster.write(orders.set_state(cluster.view, volume.nodes[1], NodeState.EVACUATED))
    with pytest.raises(Refused) if is_refused else contextlib.nullcontext():
        orders.move(cluster.view, volume, volume.nodes[1], "", "", cluster.random_id)
    assert cluster.settle() == ({"VOLUME_IN_USE"} if is_refused else set())


def test_no_replica_goes_to_a_node_that_lacks_the_snapshot_dir():
    cluster = Cluster(nodes=3, volumes=1, zones=3)
    cluster.write(
        orders.change(cluster.view, cluster.catalogue.named("v0"), ["snapshot_dir=/snapshots"])
    )
    cluster.reports["n2"] = replace(cluster.reports["n2"], missing_dirs=("/snapshots",))
    cluster.silent_s["n0"] = REPLACE_AFTER_S
    assert cluster.settle() == {"NO_PLACE"}


@pytest.mark.slow
def test_fifty_nodes_share_two_thousand_volumes_and_rebuild_after_three_deaths():
    cluster = Cluster(nodes=50, volumes=2000, zones=5)
    free_bytes = list(map(cluster.view.room_bytes, cluster.catalogue.nodes))
    assert min(free_bytes) > 0
    assert max(free_bytes) - min(free_bytes) <= 14 * GIB
    dead = ["n0", "n5", "n10"]
    cluster.silent_s |= dict.fromkeys(dead, REPLACE_AFTER_S)
    assert not cluster.settle()
    assert not any(cluster.replicas()[node] for node in dead)
    nodes = cluster.catalogue.nodes
    assert all(len({nodes[n].zone for n in each.nodes}) == 2 for each in cluster.catalogue.live)


@pytest.mark.parametrize(
    ("has_damage", "away_s", "is_rebuild"),
    [(False, 100, True), (True, 100, False), (True, REPLACE_AFTER_S, True)],
)
def test_damage_gives_a_leaving_node_the_usual_time_to_return(has_damage, away_s, is_rebuild):
    cluster = three.Cluster().create("ab")
    cluster.write(orders.move(cluster.view, cluster.volume, "b", "c", "", cluster.random_id))
    cluster.silent_s["b"] = away_s
    cluster.run("a")
    cluster.change_replica("a", has_damage=has_damage)
    primary = Primary("a", cluster.replica("a"), (1,), Stall(away_s, away_s), True, REPLACE_AFTER_S)
    decided = rebuilding.decide(cluster.view, cluster.volume, primary, cluster.random_id)
    assert (not isinstance(decided, Trouble) and decided.move.is_replacement) == is_rebuild


def decide_beside_damage(cluster, away_s):
    """Let a decide, which is damaged and has continued without b."""
    cluster.change_replica("a", has_damage=True)
    primary = Primary("a", cluster.replica("a"), (1,), Stall(away_s, away_s), True, REPLACE_AFTER_S)
    return rebuilding.decide(cluster.view, cluster.volume, primary, cluster.random_id)


def test_damage_gives_a_leaving_replica_that_cannot_be_opened_the_usual_time():
    cluster = three.Cluster().create("ab")
    cluster.write(orders.move(cluster.view, cluster.volume, "b", "c", "", cluster.random_id))
    cluster.run("a")
    cluster.change_replica("b", is_closed=True)
    trouble = decide_beside_damage(cluster, 100)
    assert "replctl move db --cancel && replctl move db --from b" in str(trouble.advice)
    assert decide_beside_damage(cluster, REPLACE_AFTER_S).move.is_replacement
    cluster.change_replica("b", has_failed=True)
    assert decide_beside_damage(cluster, 100).move.is_replacement


def test_damage_gives_the_usual_time_to_a_node_that_had_long_replicated_without_etcd():
    cluster = three.Cluster().create("ab")
    cluster.write(orders.set_state(cluster.view, "b", NodeState.EVACUATED))
    cluster.silent_s["b"] = REPLACE_AFTER_S
    cluster.run("a")
    assert "only good copy" in decide_beside_damage(cluster, 100).why


def test_damage_gives_a_drained_node_the_usual_time_before_its_move_has_begun():
    cluster = three.Cluster().create("ab")
    cluster.write(orders.set_state(cluster.view, "b", NodeState.EVACUATED))
    cluster.silent_s["b"] = 100
    cluster.run("a")
    assert "replctl node remove b" in str(decide_beside_damage(cluster, 100).advice)
    assert decide_beside_damage(cluster, REPLACE_AFTER_S).move.is_replacement
    cluster.write(orders.set_state(cluster.view, "b", NodeState.REMOVED))
    assert decide_beside_damage(cluster, 100).move.is_replacement
