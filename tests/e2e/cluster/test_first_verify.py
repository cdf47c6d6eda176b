"""The verify that follows a local clone, on real daemons with reflinks."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster.test_local_clones import (
    assert_each_replica_has,
    cluster,
    is_local,
    rot,
    store_digests,
    take,
)
from tests.support.daemon import MIB
from tests.support.listing import DEADLINE_S, ctl
from tests.support.small_disk import needs_loop

pytestmark = [needs_loop, pytest.mark.slow]
#: No sample of the backing lies here.
ROTTED = 7 * MIB + (128 << 10)


def wait_verified(node, volume):
    def is_verified(status):
        return (status.get("verify") or {}).get("verified_s")

    return node.wait_volume(is_verified, "is verified", volume, DEADLINE_S)["verify"]


@pytest.mark.parametrize(("kind", "victim"), [("xfs", "alpha"), ("btrfs", "beta")])
def test_it_heals_damage_that_a_reflink_has_passed_on(tmp_path, kind, victim):
    with cluster(tmp_path, kind) as nodes:
        store_digests(nodes)
        content = take(nodes)
        rot(nodes, nodes[victim], ROTTED)
        ctl(nodes["alpha"], "clone", "db@then", "new")
        assert all(map(is_local, nodes))
        assert wait_verified(nodes[victim], "new")["damage"][victim]["healed_bytes"] == 4096
        assert_each_replica_has(nodes, "new", content)


def test_clones_that_await_it_take_every_command_and_are_all_verified(tmp_path):
    names = [f"new{number}" for number in range(8)]
    with cluster(tmp_path, "xfs") as nodes:
        alpha = nodes["alpha"]
        content = take(nodes)
        with ThreadPoolExecutor(len(names)) as threads:
            list(threads.map(lambda name: ctl(alpha, "clone", "db@then", name), names))
        names.sort(key=lambda name: bool((alpha.volume(name)["verify"] or {}).get("verified_s")))
        deleted, switched, cloned, *_ = names
        ctl(alpha, "delete", deleted, "--purge", f"--confirm={deleted}")
        is_primary = alpha.volume(switched)["role"] == "primary"
        ctl(alpha, "switch", switched, "--to", "beta" if is_primary else "alpha")
        ctl(alpha, "clone", cloned, "second")
        for name in (*names[1:], "second"):
            wait_verified(alpha, name)
        assert_each_replica_has(nodes, "second", content)
