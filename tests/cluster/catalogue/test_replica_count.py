"""Creating a volume with three replicas: its placement, its entry, and what is refused."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from repl.api.cluster_commands import ClusterCreate, ClusterSet
from repl.cluster.catalogue.model import encoding, keys
from repl.cluster.catalogue.model.entries import NodeState
from repl.cluster.catalogue.placement import replica_count
from repl.cluster.catalogue.requests import effects, orders
from repl.messages.errors import Refused, UsageError
from repl.node.supervisor.catalogue import stored
from repl.node.supervisor.commands import catalogue as handlers
from tests.cluster.catalogue.three import GIB, Cluster

UNFIT_SETTINGS = ["export=any", "serve_after_outage_s=600"]


def refusal(action, kind=Refused):
    with pytest.raises(kind) as raised:
        action()
    return raised.value


def with_count(cluster, count):
    return replica_count.changed(cluster.view, cluster.volume, count, cluster.random_id)


def test_the_default_counts_unless_the_request_names_a_number():
    cluster = Cluster()
    assert len(cluster.plan().replicas) == 2
    assert len(cluster.plan(default_replicas=3).replicas) == 3
    assert len(cluster.plan("replicas=2", default_replicas=3).replicas) == 2


@pytest.mark.parametrize("value", ["0", "1", "4", "three", "3.0", "true", "[3]", "-3"])
def test_only_two_and_three_are_numbers_of_replicas(value):
    error = refusal(lambda: Cluster().plan(f"replicas={value}"), UsageError)
    assert "must be 2 or 3" in error.why


def test_three_replicas_go_into_three_zones_although_another_node_has_more_space():
    cluster = Cluster("abcd", zones="xxyz")
    cluster.change_report("d", capacity_bytes=2 * GIB)
    assert cluster.plan("replicas=3").nodes == ("a", "c", "d")


@pytest.mark.parametrize("nodes", ["", "ab", "abc", "ba"])
def test_with_two_zones_the_members_are_in_different_ones(nodes):
    entry = Cluster("abc", zones="xxy").plan("replicas=3", nodes=list(nodes))
    assert entry.nodes[1] == "c"


@pytest.mark.parametrize("nodes", ["", "abc"])
def test_three_replicas_never_share_one_zone(nodes):
    error = refusal(lambda: Cluster("abc", zones="xxx").plan("replicas=3", nodes=list(nodes)))
    assert "in the zone x" in error.why


def test_two_nodes_are_too_few_for_three_replicas():
    error = refusal(lambda: Cluster("ab").plan("replicas=3"))
    assert (error.code, error.why) == ("NO_PLACE", "the cluster has no other node than a and b")


def test_the_refusal_names_the_third_node_that_lacks_space():
    cluster = Cluster("abc")
    cluster.change_report("c", capacity_bytes=GIB // 2)
    assert "c: it has free space for 512" in refusal(lambda: cluster.plan("replicas=3")).why


def test_three_nodes_for_two_replicas_get_the_advice_to_ask_for_three():
    error = refusal(lambda: Cluster().plan(nodes=["a", "b", "c"]), UsageError)
    assert "replicas=3" in error.next_step


def test_a_device_is_the_first_replica_of_three():
    entry = Cluster().plan("replicas=3", nodes=["a", "b", "c"], devices={"c": "/dev/x"})
    assert entry.nodes == ("c", "a", "b")


def test_a_repeated_creation_must_not_ask_for_another_number():
    cluster = Cluster().create("abc")
    assert cluster.plan("replicas=3") == cluster.plan() == cluster.volume
    assert refusal(lambda: cluster.plan("replicas=2")).code == "VOLUME_EXISTS"


@pytest.mark.parametrize(("down", "lacks_second"), [("a", False), ("ab", True)])
def test_a_degraded_creation_starts_on_the_nodes_that_are_up(down, lacks_second):
    cluster = Cluster("abc")
    for node in down:
        cluster.kill(node)
    assert "--allow-degraded" in refusal(lambda: cluster.plan("replicas=3")).next_step
    entry = cluster.plan("replicas=3", allows_degraded=True)
    assert set(entry.nodes[-len(down) :]) == set(down)
    assert entry.lacks_second == lacks_second


@pytest.mark.parametrize("is_down", [False, True])
def test_a_node_of_an_older_release_prevents_three_replicas_although_it_gets_none(is_down):
    cluster = Cluster()
    cluster.change_report("d", feature_level=0)
    if is_down:
        cluster.kill("d")
    error = refusal(lambda: cluster.plan("replicas=3", nodes=["a", "b", "c"]))
    assert error.code == "PEER_TOO_OLD"
    assert ("node remove d" in error.next_step) == is_down
    cluster.create("ab")
    assert refusal(lambda: with_count(cluster, 3)).code == "PEER_TOO_OLD"


def test_a_removed_node_of_an_older_release_prevents_nothing():
    cluster = Cluster()
    cluster.change_report("d", feature_level=0)
    cluster.write(replace(cluster.catalogue.nodes["d"], state=NodeState.REMOVED))
    assert cluster.plan("replicas=3").has_three


@pytest.mark.parametrize("setting", UNFIT_SETTINGS)
def test_a_setting_that_needs_a_pair_is_refused_in_each_order(setting):
    three = Cluster().create("abc")
    pair = Cluster().create("ab", setting)
    errors = [
        refusal(lambda: Cluster().plan("replicas=3", setting)),
        refusal(lambda: orders.change(three.view, three.volume, [setting])),
        refusal(lambda: with_count(pair, 3)),
    ]
    assert {each.code for each in errors} == {"SETTING_REFUSED"}


@pytest.mark.parametrize("engine", ["manual", "pacemaker", "etcd"])
def test_a_node_without_a_catalogue_refuses_three_replicas_with_the_reason(engine):
    failover = SimpleNamespace(engine=engine)
    config = SimpleNamespace(failover=failover, node=SimpleNamespace(name="a"))
    call = SimpleNamespace(participant=None, config=config)
    for handler, kind in ((handlers.create, ClusterCreate), (handlers.set_keys, ClusterSet)):
        with pytest.raises(Refused, match="cannot have three replicas") as raised:
            asyncio.run(handler(call, kind(name="db", settings="replicas=3")))
        assert ("catalogue" if engine == "etcd" else engine) in raised.value.why


def test_only_an_entry_with_three_replicas_has_the_newer_format():
    for nodes, version in (("ab", 1), ("abc", 2)):
        entry = Cluster().create(nodes).volume
        text = encoding.encode(entry)
        assert json.loads(text)["format"] == version
        assert encoding.decode_entry(entry.key, text) == entry


def test_a_stored_catalogue_has_the_newer_format_only_with_three_replicas(tmp_path):
    for nodes, version in (("ab", 1), ("abc", 2)):
        catalogue = stored.Stored(volumes=(Cluster().create(nodes).volume,))
        stored.save(str(tmp_path), catalogue)
        assert json.loads((tmp_path / "catalogue.json").read_text())["format"] == version
        assert stored.load(str(tmp_path)) == catalogue


def test_the_first_two_replicas_list_each_other_first_and_alone_may_create():
    entry = Cluster().plan("replicas=3", nodes=["a", "b", "c"])
    settings = [keys.settings_on(node, entry, may_create=True) for node in "abc"]
    assert [each.others for each in settings] == [("b", "c"), ("a", "c"), ("a", "b")]
    assert [each.may_create for each in settings] == [True, True, False]


def test_a_creation_is_done_only_when_all_three_are_in_sync():
    cluster = Cluster().create("abc")
    assert not list(effects.of_creation(cluster.view, cluster.volume))
    cluster.run("ab", third="c")
    assert {lag.node for lag in effects.of_creation(cluster.view, cluster.volume)} == {"c"}
