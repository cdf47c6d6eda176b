"""One node of a cluster runs release 0.3, and the other two run today's code."""

import pytest

from tests.support.daemon import ROOT
from tests.support.listing import cluster_of
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.tour import take_tour


@pytest.mark.slow
@pytest.mark.parametrize("old", ["beta", "gamma"])
def test_old_node_takes_part_in_everything(old):
    """Beta leaves, joins and takes over. Gamma joins, stays, dies, and returns upgraded."""
    with Nodes.make(3, tls=True, lease_s=2) as nodes:
        nodes[old].root = released_tree(RELEASE_0_3)

        def upgrade(node):
            is_old = {each["name"]: each["keep_deleted_s"] is None for each in listed_nodes(node)}
            assert is_old == {each.name: each.root != ROOT for each in nodes}
            node.root = ROOT

        def listed_nodes(dead):
            return cluster_of(next(n for n in nodes if n is not dead and n.root == ROOT))["nodes"]

        take_tour(nodes, before_return=upgrade)
