"""`replctl top` on real daemons: in a cluster, on a lone pair, and beside release 0.4."""

import json
import signal

import pytest

from repl.api.client import Client
from repl.api.commands import Activity
from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_usage import MIB, create, write
from tests.support import lane, libnbd
from tests.support.daemon import VolumeSpec, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.listing import ctl
from tests.support.nodes import Nodes
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def writing(node, name):
    return LedgerClient(Ledger(1024, seed=1), node.uri(name), depth=2, reconnect=True)


def wait_top(node, condition):
    """Return the first reading in which the busiest volume meets the condition."""

    def reading():
        found = json.loads(node.ctl_ok("top", "--count=1", "--interval=0.3", "--json"))
        assert condition(found["volumes"][0]), found
        return found

    return wait_for(reading, deadline_s=60)


def is_busy(volume):
    return volume["requests_per_s"] and volume["write_bytes_per_s"] and volume["latency_p99_s"]


def counted(node):
    (volume,) = Client(str(node.control)).run(Activity())["volumes"]
    return next(each["counters"] for each in volume["replicas"] if each["is_primary"])


def test_a_node_without_a_replica_follows_the_busiest_volume_through_a_failover():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(nodes, "blank")
        primary = create(nodes, "db")
        successor = beta if primary is alpha else alpha
        with writing(primary, "db"):
            busiest, idle = wait_top(gamma, is_busy)["volumes"]
            print(gamma.ctl_ok("top", "--count=1"))
        assert (busiest["name"], busiest["primary"]) == ("db", primary.name)
        assert (idle["name"], idle["requests_per_s"]) == ("blank", 0)

        wait_for(lambda: gamma.ctl("failover", "status", "db").returncode == 0, deadline_s=60)
        primary.freeze()
        successor.wait_primary("db")
        with writing(successor, "db"):
            found = wait_top(gamma, is_busy)
        busiest = found["volumes"][0]
        assert (busiest["primary"], busiest["state"]) == (successor.name, "degraded")
        assert [each["node"] for each in found["problems"]] == [primary.name]


def test_either_node_of_a_lone_pair_shows_the_load_also_after_a_restart_of_the_worker():
    with Pair.make() as pair:
        pair.start_in_sync(pair.alpha)
        with writing(pair.alpha, "r0"):
            wait_top(pair.alpha, is_busy)
            pair.alpha.signal_worker(signal.SIGKILL)
            assert wait_top(pair.beta, is_busy)["volumes"][0]["primary"] == "alpha"


def test_a_resync_shows_its_progress():
    with Pair.make() as pair:
        pair.start_in_sync(pair.alpha)
        write(pair.alpha, "r0", 8 * MIB)
        ctl(pair.alpha, "resync", "r0", "pause")
        ctl(pair.beta, "resync", "r0", "--full", "--from=alpha", "--confirm=r0")
        for node in pair.nodes:
            (volume,) = wait_top(node, lambda it: it["resync"])["volumes"]
            assert (volume["state"], volume["resync"]["to"]) == ("resyncing", "beta")


def test_the_requests_of_the_lane_are_counted():
    with Pair.make((VolumeSpec(options=(lane.DIRECT,)),)) as pair:
        pair.start_in_sync(pair.alpha)
        with writing(pair.alpha, "r0"):
            lane.wait_carrying(pair.alpha)
        total = lane.counts_of(pair.alpha).total
        counters = counted(pair.beta)
        assert counters["requests"] == sum(counters["counts"]) == total


def test_the_reads_of_a_snapshot_are_counted_while_its_client_is_connected():
    with Pair.make() as pair:
        pair.start_in_sync(pair.alpha)
        ctl(pair.alpha, "snapshot", "create", "r0", "first")
        client = libnbd.load().NBD()
        client.connect_uri(pair.alpha.uri("r0@first"))
        client.pread(MIB, 0)
        wait_for(lambda: counted(pair.alpha)["bytes_read"] == MIB, deadline_s=10)
        client.shutdown()


def test_a_primary_of_release_0_4_is_shown():
    with Nodes.make(2) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_4)
        alpha, beta = start(nodes)
        create(nodes, "db")
        ctl(alpha, "switch", "db", "--to=beta")
        with writing(beta, "db"):
            (volume,) = wait_top(alpha, is_busy)["volumes"]
        assert (volume["primary"], volume["state"]) == ("beta", "in-sync")
