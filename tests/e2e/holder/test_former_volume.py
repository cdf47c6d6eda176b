"""A primary keeps a deleted volume for its holder's device, and a new volume has the name."""

import contextlib
import os

import pytest

from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.holder.test_fencing import Scene, cluster
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, code_of, ctl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@contextlib.contextmanager
def only_gamma_up(nodes):
    alpha, beta, gamma = nodes
    alpha.freeze()
    beta.freeze()
    try:
        wait_for(lambda: sum(each["up"] for each in cluster_of(gamma)["nodes"]) == 1, DEADLINE_S)
        yield
    finally:
        alpha.thaw()
        beta.thaw()


@pytest.fixture(scope="module")
def scene():
    """The former `db` stays on its primary. The present one is on gamma, and is to be there too."""
    with cluster() as nodes:
        gamma = nodes["gamma"]
        scene = Scene(nodes, "db", "4MiB")
        node = scene.primary
        scene.attach(node, "--hold")
        with only_gamma_up(nodes):
            ctl(gamma, "delete", "db", "--confirm", "db", exit_status=6)
            ctl(gamma, "create", "db", "4MiB", "--allow-degraded", "--nodes", f"gamma,{node.name}")
        wait_for(lambda: node.status()["volumes"][0].get("is_former"), DEADLINE_S)
        yield scene


def test_its_device_does_not_pass_for_the_present_volume(scene):
    assert code_of(scene.primary, "attach", "db", *BY_FUSE) == "FORMER_VOLUME"


def test_a_device_of_the_present_volume_outlasts_a_search_that_asks_the_former_one(scene):
    gamma, former = scene.gamma, scene.primary
    wait_for(lambda: former.status()["volumes"][0]["serving"], DEADLINE_S)
    with open(scene.attach(gamma, "--hold"), "r+b", buffering=0) as device:
        ctl(gamma, "volume", "stop", "db", "--drop-clients")

        def has_asked_former():
            holds = gamma.status()["cluster"]["holds"]
            return not holds or "another volume of that name" in holds[0]["frozen"]

        wait_for(has_asked_former, DEADLINE_S)
        ctl(gamma, "volume", "start", "db")
        device.write(b"x" * 4096)
        os.fsync(device.fileno())
