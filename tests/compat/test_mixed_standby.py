"""The kept copies of a standby whose nodes run release 0.5."""

import pytest

from tests.e2e.cluster.test_second_copies import retire_on_beta
from tests.e2e.cluster.test_wastebasket import create
from tests.support.listing import code_of, ctl, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow


def test_a_second_copy_is_refused_only_if_its_node_would_update_it(tmp_path):
    store = ("[stores.far]", f'url = "{tmp_path / "store"}"')
    with Nodes.make(3, lease_s=2, cluster=store) as nodes:
        alpha, beta, gamma = nodes
        alpha.root = beta.root = released_tree(RELEASE_0_5)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(alpha, "backup", "init", "far", "--no-key")
        create(alpha)
        create(alpha, "standby")
        ctl(alpha, "backup", "create", "db", "far")
        ctl(alpha, "backup", "follow", "far", "db", "standby")
        undelete = retire_on_beta(alpha, "standby")
        assert code_of(gamma, *undelete) == "PEER_TOO_OLD"
        ctl(alpha, "backup", "activate", "standby")
        assert code_of(gamma, *undelete) == "PEER_TOO_OLD"
        ctl(gamma, *retire_on_beta(alpha, "db"))
