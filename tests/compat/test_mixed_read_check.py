"""A volume with the key `read_check` works beside a node of release 0.5, which ignores it."""

import pytest

from tests.support.daemon import MIB
from tests.support.listing import ctl, listed, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow


def test_a_node_of_0_5_serves_a_volume_with_the_setting_and_keeps_the_key():
    with Nodes.make(2, tls=True, lease_s=2.0) as nodes:
        new, old = nodes
        old.root = released_tree(RELEASE_0_5)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(new, "create", "db", str(16 * MIB), "--nodes", "alpha,beta")
        wait_healthy(new, "db")
        (note,) = ctl(new, "set", "db", "read_check=strict")["notes"]
        assert old.name in note

        ctl(old, "volume", "grow", "db", "32MiB")  # it writes the entry
        wait_healthy(new, "db")
        ctl(new, "switch", "db", f"--to={old.name}")
        old.wait_volume(lambda v: v["serving"], "serves", "db")
        assert listed(new, "db")["settings"] == {"read_check": "strict"}

        assert ctl(new, "set", "db", "read_check=")["notes"] == []
        ctl(old, "set", "db", "snapshots.daily=1")
