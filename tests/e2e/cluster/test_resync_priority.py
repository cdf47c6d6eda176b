"""`resync_priority` in the catalogue: during a move and a rebuild, and beside release 0.4."""

from __future__ import annotations

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.support import libnbd
from tests.support.daemon import MIB
from tests.support.listing import ctl, listed, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow


def fill(node, megabytes):
    client = libnbd.load().NBD()
    client.connect_uri(node.uri("db"))
    for offset in range(0, megabytes * MIB, MIB):
        client.pwrite(b"x" * MIB, offset)
    client.shutdown()


def wait_copy(node, **fields):
    def has_fields(volume):
        copy = volume["move"] and volume["move"]["progress"]
        return copy and fields.items() <= copy.items()

    node.wait_volume(has_fields, f"copies with {fields}", "db")


def test_the_priority_applies_to_a_move_only_once_the_volume_lacks_a_copy():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = start(nodes)
        ctl(alpha, "create", "db", "32MiB", "--nodes", "alpha,beta")
        ctl(alpha, "set", "db", "resync_rate_limit=100K")
        fill(alpha, 32)
        ctl(alpha, "move", "db", "--from", "beta", "--to", "gamma", "--background")
        wait_copy(alpha, priority="clients", limited_by="rate-limit")

        beta.kill()
        wait_copy(alpha, priority="balanced")
        worker = alpha.worker_pid("db")
        ctl(gamma, "set", "db", "resync_priority=redundancy", "--background")
        wait_copy(alpha, priority="redundancy")
        assert alpha.worker_pid("db") == worker
        gamma.wait_volume(
            lambda volume: (volume["peers"][0]["resync"] or {}).get("priority") == "redundancy",
            "hears of the priority",
            "db",
        )
        assert alpha.volume("db")["without_redundancy_s_total"] > 0


def test_a_node_of_0_4_serves_a_volume_with_a_priority_and_keeps_the_key():
    with Nodes.make(3) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_4)
        alpha, beta, _gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        transfer(alpha, "db", DATA)
        (note,) = ctl(alpha, "set", "db", "resync_priority=clients")["notes"]
        assert "beta" in note

        ctl(beta, "volume", "grow", "db", "16MiB")  # it writes the entry
        wait_healthy(alpha, "db")
        ctl(alpha, "switch", "db", "--to=beta")
        assert transfer(beta, "db") == DATA
        assert listed(alpha, "db")["settings"] == {"resync_priority": "clients"}
