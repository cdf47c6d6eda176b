"""A service on several volumes beside a node of release 0.5, which would leave a mount out."""

import pytest

from tests.compat.test_rolling_upgrade import install
from tests.support.attached import refusal
from tests.support.listing import ctl, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_neither_release_adds_a_volume_while_one_node_is_not_upgraded():
    with Nodes.make(3) as nodes:
        alpha, _beta, gamma = nodes
        install(gamma, released_tree(RELEASE_0_5))
        nodes.start()
        wait_all_up(nodes.all)
        for name in ("data", "wal"):
            ctl(alpha, "create", name, "8MiB", "--nodes", "alpha,beta")
        entry = f'start+={{ service = "mount:{nodes.folder}/wal", volume = "wal" }}'
        assert refusal(alpha, "set", "data", entry)["code"] == "PEER_TOO_OLD"
        assert gamma.ctl("set", "data", entry).returncode == 2
        assert listed(alpha, "data")["settings"] == {}
