"""Where a volume starts while a node is away, and when it gets its second replica."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Creation, NodeState
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused
from tests.cluster.catalogue.test_rebuilding import GIB, Cluster
from tests.support.replica_reports import report_with

COPY = Creation(source="a@b")


def cluster_of(states):
    """Each word describes a node, as in "up down,old"."""
    cluster = Cluster(len(states.split()), 0, 9)
    for number, words in enumerate(states.split()):
        node = f"n{number}"
        cluster.silent_s[node] = 60.0 * ("down" in words)
        cluster.reports[node] = replace(
            cluster.reports[node],
            state_id=0 if "old" in words else 100 + number,
            capacity_bytes=0 if "full" in words else 9 * GIB,
        )
        if "unheard" in words:
            del cluster.reports[node]
        for state in (each for each in NodeState if each.value in words):
            cluster.write(replace(cluster.catalogue.nodes[node], state=state))
    return cluster


def create(cluster, **options):
    order = orders.NewVolume(
        "v", GIB, **{"creation": Creation(), "allows_degraded": True} | options
    )
    return orders.create(cluster.view, order, "", cluster.random_id)


@pytest.mark.parametrize(
    ("states", "options", "nodes", "maker_id"),
    [
        ("up up", {}, "n0 n1", 0),
        ("up down,old up", {}, "n0 n2", 0),
        ("down up", {}, "n1 n0", 101),
        ("up drained", {}, "n0 n1", 100),
        ("up down,full down,drained down,old,removed", {}, "n0 n2", 100),
        ("down up up", {"nodes": ["n0", "n2"]}, "n2 n0", 102),
        ("up down", {"devices": {"n0": "/dev/x"}}, "n0 n1", 100),
        ("down up", {"creation": COPY, "source_nodes": ["n0", "n1"]}, "n1 n0", 101),
    ],
)
def test_a_volume_starts_on_one_replica_only_if_it_must(states, options, nodes, maker_id):
    volume = create(cluster_of(states), **options)
    assert (" ".join(volume.nodes), volume.creation.maker_id) == (nodes, maker_id)
    assert volume.lacks_second == bool(maker_id)


@pytest.mark.parametrize(
    ("states", "options", "code", "names_option"),
    [
        ("up down", {"allows_degraded": False}, "NO_PLACE", True),
        ("up full", {"allows_degraded": False}, "NO_PLACE", False),
        ("up", {}, "NO_PLACE", False),
        ("up down,evacuated down,removed unheard", {}, "NO_PLACE", False),
        ("down up up", {"nodes": ["n0"]}, "NO_PLACE", False),
        ("up down", {"nodes": ["n0"], "devices": {"n1": "/dev/x"}}, "NO_PLACE", False),
        (
            "down up",
            {"creation": COPY, "source_nodes": ["n0"], "nodes": ["n0", "n1"]},
            "NO_PLACE",
            False,
        ),
        ("up down,old", {}, "PEER_TOO_OLD", False),
        ("up down full,old", {}, "PEER_TOO_OLD", False),
        ("up down unheard", {}, "PEER_TOO_OLD", False),
    ],
)
def test_a_refusal_advises_the_option_where_it_helps(states, options, code, names_option):
    with pytest.raises(Refused) as caught:
        create(cluster_of(states), **options)
    assert (caught.value.code, "--allow-degraded" in caught.value.next_step) == (code, names_option)


def test_any_node_replaces_the_second_at_once_unless_that_has_had_the_data():
    cluster = cluster_of("up down down down")
    volume = replace(create(cluster), creation=None)

    def decide(is_solitary=True, **state):
        report = report_with("v", volume_id=volume.volume_id, is_serving=True, **state)
        primary = rebuilding.Primary("n0", report, (1,), Stall(1, 1), True, 0, is_solitary)
        return rebuilding.decide(cluster.view, volume, primary, cluster.random_id)

    assert decide().code == "HEALING_WAITS"
    cluster.silent_s["n3"] = 0
    assert (decide().move.leaving, decide().move.newcomer.node) == ("n1", "n3")
    assert decide(is_failover_paused=True).code == "HEALING_WAITS"
    assert decide(is_solitary=False) == replace(volume, lacks_second=False)
