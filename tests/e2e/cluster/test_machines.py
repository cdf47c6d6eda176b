"""Four machines, from `cluster init`, `add` and `join`, and the loss of one of them."""

import pytest

from tests.support.daemon import wait_for
from tests.support.lab import is_ready
from tests.support.lab_cluster import ClusterLab
from tests.support.listing import wait_healthy
from tests.support.pair import is_in_sync
from tests.support.probes import no_network_namespaces

pytestmark = pytest.mark.slow


def test_added_nodes_hold_a_volume_through_faults_and_a_wiped_one_fetches_it():
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    with ClusterLab.make(cluster={"replace_after": "1h"}) as lab:
        alpha, _, gamma, delta = lab.nodes
        alpha.ctl_ok("create", "r0", "16MiB", "--nodes", "gamma,delta")
        wait_healthy(alpha, "r0")
        alpha.ctl_ok("switch", "r0", "--to", "delta")
        with lab.writing() as writers:
            writers.wait_served_by(delta)
            lab.power_off(delta)
            writers.wait_served_by(gamma)
        lab.boot(delta)
        delta.wait_volume(is_in_sync, "is in sync after its boot")
        lab.cut(gamma, delta, replication_only=True)
        delta.wait_alone()
        lab.mend()
        delta.kill()
        delta.start()
        for lost, other in ((delta, gamma), (gamma, delta)):
            for node in (gamma, delta):
                node.wait_volume(is_ready, "is ready for a failover")
            lab.wipe(lost)
            other.wait_primary()
            lab.reinstall(lost)
        gamma.wait_volume(is_in_sync, "has fetched its replica")
        wait_for(lambda: all(n.ctl("status", "--check").returncode == 0 for n in lab.nodes))
