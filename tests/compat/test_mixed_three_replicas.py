"""Three replicas beside a real node of release 0.4, which cannot read such an entry."""

import pytest

from tests.support.daemon import ROOT, wait_for
from tests.support.listing import cluster_of, ctl, error_of, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree
from tests.support.three_replicas import create_three, judge_three

pytestmark = pytest.mark.slow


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
