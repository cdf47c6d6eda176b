"""Backups of one instant beside a primary of release 0.5."""

import pytest

from tests.compat.test_rolling_upgrade import install
from tests.e2e.snapshots import steps
from tests.support.listing import code_of, ctl, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_old_primary_takes_part_in_a_set_only_if_it_serves_all_volumes(tmp_path):
    store = str(tmp_path)
    with Nodes.make(2) as nodes:
        new, old = nodes
        install(old, released_tree(RELEASE_0_5))
        nodes.start()
        wait_all_up(nodes.all)
        ctl(new, "backup", "init", store, "--no-key")
        for name, primary, secondary in (("data", new, old), ("wal", old, new)):
            ctl(primary, "create", name, "4MiB", f"--nodes={primary.name},{secondary.name}")
            wait_healthy(primary, name)
        assert code_of(new, "backup", "create", "data,wal", store) == "PEER_TOO_OLD"
        assert not steps.holders(new, "data")
        ctl(new, "switch", "data", "--to", old.name)
        assert ctl(new, "backup", "create", "data,wal", store)["set_id"]
