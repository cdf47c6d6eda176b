"""Three replicas beside a real node of release 0.5, and of 0.4, which cannot read such an entry."""

import pytest

from tests.support.daemon import ROOT, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import cluster_of, ctl, error_of, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, RELEASE_0_5, released_tree
from tests.support.three_replicas import create_three, judge_three, wait_serving, wait_three

pytestmark = pytest.mark.slow


def test_a_node_of_0_5_is_primary_secondary_and_follower_and_no_write_is_lost():
    with Nodes.make(3, tls=True, lease_s=2) as nodes:
        old = nodes["alpha"]
        old.root = released_tree(RELEASE_0_5)
        nodes.start()
        wait_all_up(nodes.all)
        roles = create_three(nodes, "db")
        ledger = Ledger(1024, seed=3, block_bytes=4096)
        uris = [node.uri("db") for node in nodes]
        places_of_old = set()
        with RestingClient(ledger, uris, seed=3, depth=2, flush_every=8, reconnect=True) as client:
            # At each failover the secondary becomes primary, and the follower secondary.
            for _ in roles:
                places_of_old.add(roles.index(old))
                client.wait_acknowledged(50)
                roles.primary.kill()
                wait_serving(nodes, "db")
                client.wait_acknowledged(50)
                roles.primary.start()
                roles = wait_three(nodes, "db")
        assert places_of_old == {0, 1, 2}
        assert not client.error_replies
        judge_three(nodes, "db", ledger)


def test_three_replicas_are_refused_until_the_last_node_is_upgraded():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, old = nodes
        old.root = released_tree(RELEASE_0_4)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(alpha, "create", "db", "4MiB", "--nodes=alpha,beta")
        for request in (["create", "new", "4MiB"], ["set", "db"]):
            error = error_of(alpha, *request, "replicas=3")
            assert (error["code"], error["next"]) == ("PEER_TOO_OLD", "upgrade gamma")
        old.stop()
        old.root = ROOT
        old.start()
        wait_for(lambda: all(each["feature_level"] for each in cluster_of(alpha)["nodes"]))
        ctl(alpha, "set", "db", "replicas=3")
        judge_three(nodes, "db")


def test_an_old_node_that_joins_later_neither_gets_a_replica_nor_changes_the_entry():
    with Nodes.make(4, lease_s=2) as nodes:
        alpha, beta, gamma, old = nodes
        nodes.start(alpha, beta, gamma)
        wait_all_up([alpha, beta, gamma])
        create_three(nodes, "db")
        old.root = released_tree(RELEASE_0_4)
        old.start()
        wait_all_up(nodes.all)
        assert "delta: its release" in error_of(alpha, "move", "db", "--from=gamma")["why"]
        assert error_of(old, "set", "db", "snapshots.daily=1")["code"] == "NO_SUCH_VOLUME"
        problems = old.status()["cluster"]["problems"]
        assert [each["next"] for each in problems] == ["upgrade this node"]
        assert len(listed(alpha, "db")["nodes"]) == 3
