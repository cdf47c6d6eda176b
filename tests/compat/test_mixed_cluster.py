"""One node of a cluster runs release 0.3, and the other two run today's code."""

import pytest

from tests.support.daemon import ROOT
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.tour import take_tour


@pytest.mark.slow
@pytest.mark.parametrize("old", ["beta", "gamma"])
def test_old_node_takes_part_in_everything(old):
    """Beta leaves, joins and takes over. Gamma joins, stays, dies, and returns upgraded."""
    with Nodes.make(3, tls=True, lease_s=2) as nodes:
        nodes[old].root = released_tree(RELEASE_0_3)
        take_tour(nodes, before_return=lambda node: setattr(node, "root", ROOT))
