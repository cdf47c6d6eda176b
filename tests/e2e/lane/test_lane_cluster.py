"""The lane on a volume as it is deployed: in a catalogue, with TLS, digests and a snapshot."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.cluster.test_restore_all import cluster, fill
from tests.e2e.judging import assert_no_error_reached
from tests.support.daemon import MIB, Node, wait_for
from tests.support.lane import assert_carries_nothing, counts_of, wait_carrying
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.listing import ctl, wait_healthy
from tests.support.nodes import Nodes
from tests.support.three_replicas import assert_backings_equal, running_nodes, wait_three

pytestmark = pytest.mark.slow

SIZE_BYTES = 16 * MIB
BLOCK_COUNT = SIZE_BYTES // 4096
STEADY_SHARE = 0.95
#: The share is measured over so many writes.
WINDOW_WRITES = 10_000


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with running_nodes(tls=True, lease_s=2.0) as nodes:
        yield nodes


def create(nodes: Nodes, name: str, replicas: int) -> list[Node]:
    """Create a volume, and return its nodes with the primary first."""
    ctl(nodes.all[0], "create", name, str(SIZE_BYTES), f"replicas={replicas}")
    if replicas == 3:
        return list(wait_three(nodes, name))
    volume = wait_healthy(nodes.all[0], name)
    names = sorted(volume["nodes"], key=lambda each: each != volume["primary"])
    return [nodes[each] for each in names]


def judge(nodes: Nodes, name: str, replicas: list[Node], client: LedgerClient) -> None:
    assert_no_error_reached(client)
    assert client.connection_losses == []
    wait_healthy(nodes.all[0], name)
    judge_over_nbd(client.ledger, replicas[0].uri(name))
    assert_backings_equal(nodes, name, len(replicas))


@pytest.mark.parametrize("count", [2, 3])
def test_nearly_all_requests_take_the_lane_in_the_steady_state(nodes, count):
    name = f"steady{count}"
    replicas = create(nodes, name, count)
    primary = replicas[0]
    ledger = Ledger(BLOCK_COUNT, seed=count, block_bytes=4096)

    def has_steady_shares() -> bool:
        before = [counts_of(node, name) for node in replicas]
        client.wait_acknowledged(WINDOW_WRITES)
        for node, earlier in zip(replicas, before, strict=True):
            counted = counts_of(node, name) - earlier
            assert counted.share > STEADY_SHARE, (node.name, counted)
        return True

    with LedgerClient(ledger, primary.uri(name), depth=16, flush_every=50) as client:
        client.wait_acknowledged(BLOCK_COUNT)
        ctl(primary, "snapshot", "create", name, "first")
        # The first writes after the snapshot are no steady state, and a busy machine has none.
        wait_for(has_steady_shares, what="the lane carries nearly all requests")
    status = primary.volume(name)
    assert status["peers"][0]["encrypted"]
    assert status["digests"] is not None
    assert status["snapshots"]["count"] == 1
    judge(nodes, name, replicas, client)


def test_set_turns_the_lane_off_and_on_under_load_on_all_replicas(nodes):
    replicas = create(nodes, "db", 3)
    workers = [node.worker_pid("db") for node in replicas]
    ledger = Ledger(BLOCK_COUNT, seed=1, block_bytes=4096)
    with LedgerClient(ledger, replicas[0].uri("db"), flush_every=40, fua_every=9) as client:
        for node in replicas:
            wait_carrying(node, "db")
        assert ctl(replicas[1], "set", "db", "lane=false")["notes"] == []
        for node in replicas:
            assert_carries_nothing(node, "off", "db")
        ctl(replicas[2], "set", "db", "lane=")
        for node in replicas:
            wait_carrying(node, "db")
    assert [node.worker_pid("db") for node in replicas] == workers
    judge(nodes, "db", replicas, client)


def test_a_volume_that_is_restored_keeps_its_lane_off(tmp_path):
    store = {"url": tmp_path / "store"}
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        fill(nodes, "db", "lane=false")
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "restore", "--all", "far")
        for name in wait_healthy(alpha, "db")["nodes"]:
            assert nodes[name].volume("db")["lane"]["state"] == "off"
