"""An import beside a real node of release 0.4, which cannot take an image."""

import pytest

from tests.support.images import content_of, make_image, sparse_data
from tests.support.listing import ctl, error_of, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow


def test_an_import_uses_no_node_of_release_0_4(tmp_path):
    create = ("create", "vm", f"--from={make_image(tmp_path / 'in.qcow2', sparse_data())}")
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, old, _gamma = nodes
        old.root = released_tree(RELEASE_0_4)
        nodes.start()
        wait_all_up(nodes.all)
        assert error_of(alpha, *create, "--nodes=alpha,beta")["code"] == "PEER_TOO_OLD"
        assert listed(alpha) == {}
        entry = ctl(alpha, *create, "--nodes=alpha,gamma")["entry"]
        assert content_of(nodes[entry["primary"]].uri("vm"), "raw") == sparse_data()
