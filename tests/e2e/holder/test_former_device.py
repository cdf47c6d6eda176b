"""A node without a replica keeps its device of a deleted volume, and a new one has the name."""

import os
import subprocess

import pytest

from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.holder.test_fencing import Scene, cluster
from tests.e2e.holder.test_former_volume import only_gamma_up
from tests.support.attached import BY_FUSE, mount_point
from tests.support.daemon import ROOT, wait_for
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    error_of,
    listed,
    wait_all_up,
    wait_healthy,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def nodes():
    with cluster() as made:
        yield made


def deleted_under_its_device(nodes):
    """Return the scene of a deleted volume with a filesystem, which gamma still has attached."""
    scene = Scene(nodes)
    subprocess.run(["mkfs.ext4", "-q", scene.attach(scene.gamma)], check=True)
    with only_gamma_up(nodes):
        ctl(scene.gamma, "delete", scene.name, "--confirm", scene.name, exit_status=6)
    wait_all_up(nodes.all)
    return scene


def test_the_device_does_not_pass_for_a_volume_that_no_node_serves(nodes):
    scene = deleted_under_its_device(nodes)
    ctl(scene.gamma, "create", scene.name, "16MiB", "--nodes", "alpha,beta", "--background")
    assert "an earlier volume" in error_of(scene.gamma, "attach", scene.name, *BY_FUSE)["why"]


def test_a_creation_makes_its_filesystem_once_the_device_is_gone(nodes):
    scene = deleted_under_its_device(nodes)
    gamma, name = scene.gamma, scene.name
    (other,) = wait_for(
        lambda: [each for each in nodes.all[:2] if name not in names_on(each)], DEADLINE_S
    )
    placement = ("--nodes", f"gamma,{other.name}")
    ctl(gamma, "create", name, "16MiB", "--mkfs", "ext4", *placement, "--background")

    def is_decided():
        found = listed(gamma, name)
        return not found["is_creating"] or "belongs to an earlier volume" in found["why"]

    wait_for(is_decided, DEADLINE_S)
    gamma.ctl("detach", name)
    wait_healthy(gamma, name, DEADLINE_S)
    ctl(gamma, "mount", name, str(mount_point(gamma)), *BY_FUSE)
    ctl(gamma, "umount", str(mount_point(gamma)))


def names_on(node):
    return [each["name"] for each in node.status()["volumes"]]


def test_a_primary_that_could_have_missed_a_deletion_admits_its_own_holder(nodes):
    scene = Scene(nodes)
    wait_healthy(scene.gamma, scene.name, DEADLINE_S)
    with open(scene.attach(scene.gamma), "r+b", buffering=0) as device:
        nodes.voters.kill(0, 1, 2)
        wait_for(lambda: all(cluster_of(each)["stale"] for each in nodes), DEADLINE_S)
        scene.gamma.ctl_ok("status", scene.name)
        device.write(b"x" * 4096)
        os.fsync(device.fileno())
    ctl(scene.gamma, "detach", scene.name)
    with open(scene.attach(scene.gamma), "rb") as device:
        assert device.read(4096) == b"x" * 4096


def test_a_device_of_release_0_5_does_not_pass_for_a_namesake():
    with cluster("gamma") as nodes:
        gamma = nodes["gamma"]
        scene = Scene(nodes)
        device = scene.attach(gamma)
        gamma.stop()
        gamma.root = ROOT
        gamma.start()
        wait_all_up(nodes.all)
        assert scene.attach(gamma) == device
        with only_gamma_up(nodes):
            ctl(gamma, "delete", scene.name, "--confirm", scene.name, exit_status=6)
        wait_all_up(nodes.all)
        placement = ("--nodes", f"gamma,{scene.secondary.name}")
        ctl(gamma, "create", scene.name, "16MiB", *placement, "--background")
        assert code_of(gamma, "attach", scene.name, *BY_FUSE) == "VOLUME_HELD"
