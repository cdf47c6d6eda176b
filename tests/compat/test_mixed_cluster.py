"""One node of a cluster runs an earlier release, and the other two run today's code."""

from pathlib import Path

import pytest

from tests.support.daemon import ROOT
from tests.support.listing import cluster_of
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, released_tree
from tests.support.tour import take_tour


def assert_listed_as_it_runs(nodes, asked):
    """A node of release 0.3 is the only one that has no wastebasket."""
    found = {each["name"]: each["keep_deleted_s"] is None for each in cluster_of(asked)["nodes"]}
    assert found == {each.name: each.root == released_tree(RELEASE_0_3) for each in nodes}


@pytest.mark.slow
@pytest.mark.parametrize("old", ["beta", "gamma"])
@pytest.mark.parametrize("release", [RELEASE_0_3, RELEASE_0_4, RELEASE_0_5])
def test_old_node_takes_part_in_everything(release, old):
    """Beta leaves, joins and takes over. Gamma joins, stays, dies, and returns upgraded."""
    with Nodes.make(3, tls=True, lease_s=2) as nodes:
        nodes[old].root = released_tree(release)

        def upgrade(dead):
            running = [node for node in nodes if node is not dead]
            for node in running:
                assert Path(f"/proc/{node.process.pid}/cwd").samefile(node.root)
            assert_listed_as_it_runs(nodes, next(node for node in running if node.root == ROOT))
            dead.root = ROOT

        take_tour(nodes, before_return=upgrade)
