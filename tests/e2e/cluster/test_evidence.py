"""Real daemons report success and OK only for what other nodes have just confirmed."""

import pytest

from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_disks import add_disks, backing_on
from tests.e2e.cluster.test_wastebasket import create, fill
from tests.support.daemon import MIB, VolumeSpec
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    error_of,
    follow,
    wait_healthy,
    wait_listed,
)
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def wait_ok(node, name="db"):
    wait_listed(node, name, lambda it: it["level"] == "ok")


def test_a_move_within_a_node_fails_if_that_node_dies_during_the_copy():
    with Nodes.make(2, lease_s=2) as nodes:
        add_disks(nodes)
        alpha, beta = start(nodes)
        create(alpha)
        fill(alpha, "db", 8 * MIB, b"x")
        ctl(alpha, "set", "db", "resync_rate_limit=64K")
        (other,) = {beta.backings, *beta.more_disks} - {backing_on(beta).parent}
        move = ("move", "db", "--from=beta", "--to=beta", f"--disk={other}")
        ctl(alpha, *move, "--background")
        wait_listed(alpha, "db", lambda it: not it["move"] and it["percent"] is not None)
        beta.kill()
        assert code_of(alpha, *move) == "NODE_LAGS"


def test_a_drain_names_a_volume_in_files_and_ends_once_that_is_imported():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = nodes
        beta.disk_folder = beta.folder / "disk"
        nodes.share(alpha, beta, VolumeSpec())
        assert beta.backing("r0").parent == beta.backings
        start(nodes)
        wait_healthy(gamma, "r0")
        assert code_of(gamma, "node", "drain", "beta", "--replicas") == "NOT_IN_CATALOGUE"
        ctl(gamma, "node", "resume", "beta")
        drain = ("disk", "drain", "beta", str(beta.backings))
        error = error_of(gamma, *drain)
        assert error["code"] == "NOT_IN_CATALOGUE"
        follow(nodes, error["next"])
        ctl(gamma, *drain)
        assert wait_healthy(gamma, "r0")["nodes"] == ["alpha", "gamma"]


def test_a_request_that_changes_nothing_fails_if_its_nodes_have_just_died():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        ctl(gamma, "set", "db", "snapshots.daily=3")
        wait_ok(gamma)
        alpha.kill()
        beta.kill()
        assert code_of(gamma, "set", "db", "snapshots.daily=3") == "NODE_LAGS"


def test_a_new_daemon_believes_only_the_nodes_that_still_report():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        wait_ok(gamma)
        gamma.stop()
        gamma.start()
        assert all(each["is_confirmed"] for each in cluster_of(gamma)["nodes"])
        wait_ok(gamma)
        for node in nodes:
            node.kill()
        gamma.start()
        (volume,) = cluster_of(gamma)["volumes"]
        assert volume["level"] != "ok" and not volume["is_redundant"]
        assert gamma.ctl("list", "--check").returncode in (10, 11)
        alpha.start()
        assert alpha.status()["health"]["level"] != "ok"
        assert alpha.ctl("wait", "db", "--for", "in-sync", "--timeout", "1").returncode == 6
