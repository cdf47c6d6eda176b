"""Volumes that real nodes create while one of them is dead."""

import grpc
import pytest

from repl.api.status import failover_blockers
from tests.e2e.holder.scene import attaching_nodes
from tests.support.csi import BLOCK, EXT4, Use, driver_on
from tests.support.daemon import MIB, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.listing import cluster_of, ctl, judge_cluster, listed, wait_all_up, wait_listed
from tests.support.nodes import Nodes

pytestmark = [pytest.mark.timeout(600)]


@pytest.mark.parametrize("second", ["beta", pytest.param("gamma", marks=pytest.mark.slow)])
def test_the_first_node_that_comes_gets_the_second_replica_and_every_write(second):
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, _gamma = nodes
        nodes.start(alpha, beta)
        wait_all_up([alpha, beta])
        beta.kill()  # it still counts as up
        made = ctl(alpha, "create", "db", "4MiB", "--allow-degraded")
        assert made["notes"] and made["entry"]["level"] == "degraded"
        assert not ctl(alpha, "create", "db", "4MiB", "--allow-degraded")["changed"]
        assert "beta" not in alpha.ctl("create", "db", "4MiB", "--allow-degraded").stderr
        ledger = Ledger(1024, seed=1)
        with LedgerClient(ledger, [alpha.uri("db")], depth=1, reconnect=True) as client:
            client.wait_acknowledged(50)
            alpha.kill()
            alpha.start()
            client.wait_acknowledged(50)
        nodes[second].start()
        assert judge_cluster([alpha, nodes[second]], {"db": ledger})["db"]["nodes"][1] == second


@pytest.mark.slow
def test_a_class_allows_it_and_the_pods_file_survives_the_first_node():
    with attaching_nodes(2) as nodes:
        alpha, beta = nodes
        nodes.start()
        wait_all_up(nodes.all)
        beta.stop()
        wait_for(lambda: not cluster_of(alpha)["nodes"][1]["up"], deadline_s=60)
        order = {"capacity_range": {"required_bytes": 16 * MIB}, "volume_capabilities": [EXT4]}
        with driver_on(alpha) as driver:
            # The scheduler must let the claim get as far as its refusal.
            asked = {"parameters": {"typo": "1"}, "volume_capabilities": [{"mount": {}}]}
            assert driver.GetCapacity(**asked).maximum_volume_size.value > 16 * MIB
            with pytest.raises(grpc.RpcError, match=r"(?s)RESOURCE_EXHAUSTED.*allow_degraded"):
                driver.CreateVolume(name="r0", **order)
            wrong = {"parameters": {"allow_degraded": "yes"}, "volume_capabilities": [BLOCK]}
            assert driver.status("CreateVolume", name="r0", **wrong) == "INVALID_ARGUMENT"
            assert not listed(alpha)
            order["parameters"] = {"allow_degraded": "true"}
            driver.until_done("CreateVolume", name="r0", **order)
            use = Use(alpha, driver, EXT4).begin()
            (use.target / "file").write_text("alone")
            use.end()
            source = {"volume": {"volume_id": "r0"}}
            driver.until_done("CreateVolume", name="copy", volume_content_source=source, **order)
        beta.start()
        for name in ("r0", "copy"):
            wait_listed(beta, name, lambda each: each["level"] == "ok")
            wait_for(lambda name=name: not failover_blockers(beta.volume(name)))
        alpha.kill()
        with driver_on(beta) as driver:
            for name in ("r0", "copy"):
                use = Use(beta, driver, EXT4, name).begin()
                assert (use.target / "file").read_text() == "alone"
                use.end()
