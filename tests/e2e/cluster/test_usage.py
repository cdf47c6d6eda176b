"""Real daemons show what their replicas take, and write it to etcd only now and then."""

import json
import os
import subprocess

import pytest

from tests.e2e.cluster.test_commands import start
from tests.support import libnbd
from tests.support.daemon import wait_for
from tests.support.etcd import ETCD
from tests.support.listing import ctl, listed, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
MIB = 1 << 20


def write(node, name, size_bytes):
    client = libnbd.load().NBD()
    client.connect_uri(node.uri(name))
    client.pwrite(os.urandom(size_bytes), 0, libnbd.load().CMD_FLAG_FUA)
    client.shutdown()


def part_on(volume, node, part):
    """Return whole MiB, or None if the usage is unknown."""
    usage = volume["usage"][node.name]
    return usage and usage[f"{part}_bytes"] // MIB


def create(nodes, name, *settings):
    """Create a volume on alpha and beta, and return its primary."""
    ctl(nodes["alpha"], "create", name, "64MiB", "--nodes", "alpha,beta", *settings)
    return nodes[wait_healthy(nodes["alpha"], name)["primary"]]


def test_list_follows_writes_snapshots_a_stop_and_a_dead_node(tmp_path):
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        create(nodes, "blank")
        primary = create(nodes, "db", f"snapshot_dir={tmp_path}")
        write(primary, "db", 8 * MIB)
        ctl(primary, "snapshot", "create", "db", "before")
        write(primary, "db", 4 * MIB)
        for node in nodes:
            wait_listed(alpha, "db", lambda it, node=node: part_on(it, node, "snapshots") == 4)
            assert part_on(listed(alpha, "db"), node, "backing") == 8
        shown = alpha.ctl_ok("list", "--usage")
        assert [line.split()[0] for line in shown.splitlines()[1:]] == [
            "db",
            "db",
            "blank",
            "blank",
        ]

        ctl(beta, "volume", "stop", "db", "--drop-clients")
        wait_listed(beta, "db", lambda it: it["level"] != "ok" and part_on(it, beta, "total") == 12)

        beta.kill()
        wait_listed(alpha, "db", lambda it: it["usage"]["beta"] is None)


def test_a_volume_that_keeps_growing_does_not_keep_its_node_writing_reports():
    def reports_written(node):
        etcdctl = [ETCD.with_name("etcdctl"), f"--endpoints={nodes.voters.endpoints[0]}"]
        found = subprocess.check_output(
            [*etcdctl, "get", f"/repl/cluster/reports/{node}", "-wjson"]
        )
        return json.loads(found)["kvs"][0]["version"]

    with Nodes.make(2) as nodes:
        start(nodes)
        primary = create(nodes, "db")
        # The report names the connected clients, so one client makes all writes.
        client = libnbd.load().NBD()
        client.connect_uri(primary.uri("db"))
        wait_for(lambda: listed(primary, "db")["level"] == "ok")
        before = reports_written(primary.name)
        for step in range(1, 11):
            client.pwrite(os.urandom(2 * MIB), (step - 1) * 2 * MIB, libnbd.load().CMD_FLAG_FUA)
            wait_listed(primary, "db", lambda it, n=step: part_on(it, primary, "backing") == 2 * n)
        # A few are left over from the creation and from the client's arrival.
        assert reports_written(primary.name) - before <= 4
        client.shutdown()


def test_a_node_of_release_0_4_is_unknown_and_still_reads_the_new_reports():
    with Nodes.make(2) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_4)
        alpha, beta = start(nodes)
        create(nodes, "db")
        assert wait_listed(alpha, "db", lambda it: it["usage"]["alpha"])["usage"]["beta"] is None
        wait_listed(beta, "db", lambda it: it["level"] == "ok")
