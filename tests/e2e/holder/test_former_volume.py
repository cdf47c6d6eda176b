"""A holder keeps its device of a deleted volume, and a new volume has the name."""

import pytest

from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.holder.test_fencing import Scene, cluster
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, code_of, ctl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_its_device_does_not_pass_for_the_present_volume():
    with cluster() as nodes:
        alpha, beta, gamma = nodes
        scene = Scene(nodes, "db", "4MiB")
        node = scene.primary
        scene.attach(node, "--hold")
        alpha.freeze()
        beta.freeze()
        try:
            wait_for(
                lambda: sum(each["up"] for each in cluster_of(gamma)["nodes"]) == 1, DEADLINE_S
            )
            ctl(gamma, "delete", "db", "--confirm", "db", exit_status=6)
            ctl(gamma, "create", "db", "4MiB", "--allow-degraded")
        finally:
            alpha.thaw()
            beta.thaw()
        wait_for(lambda: node.status()["volumes"][0].get("is_former"), DEADLINE_S)
        assert code_of(node, "attach", "db", *BY_FUSE) == "FORMER_VOLUME"
