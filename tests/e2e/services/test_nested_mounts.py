"""The directory of r1 is inside that of r0, and r1's server outlives its mount."""

import os
import shlex

import pytest

from tests.support.attached import force_detach, mount_point, own_mounts, refusal
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.immutable import make_removable
from tests.support.pair import Pair

pytestmark = pytest.mark.slow
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
while test "$1" = stop -a -e "$here/slow"; do touch "$here/stops"; sleep 0.1; done
"""


def inner(node):
    return mount_point(node) / "wal"


def wait_state(node, volume, state):
    wait_for(lambda: node.volume(volume)["services"]["state"] == state, 60)


def run(node, volume, directory):
    node.promote(volume)
    wait_state(node, volume, "unformatted")
    node.ctl_ok("mount", volume, str(directory), "--mkfs", "ext4", "--allow-nonempty")
    wait_state(node, volume, "running")


@pytest.fixture
def alpha():
    volumes = (VolumeSpec("r0", 64 * MIB), VolumeSpec("r1", 64 * MIB))
    with own_mounts(), Pair.make(volumes) as pair:
        for node in pair.nodes:
            inner(node).mkdir(parents=True)
            server = node.folder / "server"
            server.write_text(PROGRAM)
            server.chmod(0o755)
            outer = f'[volumes.r0]\nstart = ["mount:{mount_point(node)}"]\n'
            text = node.config_text().replace("[volumes.r0]\n", outer)
            entries = f'"mount:{inner(node)}", "command:{shlex.quote(str(server))}"'
            node.write_config(f"{text}start = [{entries}]\n")
        pair.start_in_sync()
        try:
            yield pair.alpha
        finally:
            (pair.alpha.folder / "slow").unlink(missing_ok=True)
            for node in pair.nodes:
                node.stop()
                force_detach(node)
                make_removable(mount_point(node))


@pytest.fixture
def stripped(alpha):
    """The loss of r0 has taken r1's mount with it. r0 has stopped, and r1's server has not."""
    run(alpha, "r0", mount_point(alpha))
    inner(alpha).mkdir()
    run(alpha, "r1", inner(alpha))
    (alpha.folder / "slow").touch()
    alpha.ctl_ok("detach", "r0", "--force")
    alpha.ctl_ok("services", "stop", "r0")
    wait_for((alpha.folder / "stops").exists, 60)
    return alpha


def test_stop_of_the_outer_volume_leaves_the_inner_directory_protected(stripped):
    assert not os.access(inner(stripped), os.W_OK)


def test_start_of_the_daemon_leaves_the_inner_directory_protected(alpha):
    run(alpha, "r1", inner(alpha))
    (alpha.folder / "slow").touch()
    alpha.kill()
    force_detach(alpha)
    alpha.start()
    alpha.promote("r1")
    wait_for((alpha.folder / "stops").exists, 60)
    alpha.ctl_ok("services", "stop", "r0")
    assert not os.access(inner(alpha), os.W_OK)


def test_outer_volume_is_not_mounted_under_the_server_of_the_inner_one(stripped):
    assert "another volume's services" in refusal(stripped, "services", "start", "r0")["why"]
