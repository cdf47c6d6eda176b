"""The directory of r1 is at or below that of r0, and r1's server outlives its mount."""

import json
import os
import shlex
import subprocess

import pytest

from tests.support.attached import force_detach, mount_point, own_mounts, refusal
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.immutable import make_removable
from tests.support.pair import Pair, is_in_sync

pytestmark = pytest.mark.slow
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
while test "$1" = stop -a -e "$here/slow"; do touch "$here/stops"; sleep 0.1; done
test "$1" != stop -o ! -e "$here/fails"
"""


def inner(node):
    return mount_point(node) / "wal"


def inner_list(node):
    return [f"mount:{inner(node)}", f"command:{shlex.quote(str(node.folder / 'server'))}"]


def give_lists(node, of_r0, of_r1):
    table = "[volumes.r0]\n"
    text = node.config_text().replace(table, f"{table}start = {json.dumps(of_r0)}\n")
    node.write_config(f"{text}start = {json.dumps(of_r1)}\n")


def restart(node):
    node.stop()
    node.start()
    for volume in ("r0", "r1"):
        wait_for(lambda volume=volume: is_in_sync(node.volume(volume)), 60)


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
            give_lists(node, [f"mount:{mount_point(node)}"], inner_list(node))
        pair.start_in_sync()
        try:
            yield pair.alpha
        finally:
            for trouble in ("slow", "fails"):
                (pair.alpha.folder / trouble).unlink(missing_ok=True)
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
    assert "services of r1" in refusal(stripped, "services", "start", "r0")["why"]


def test_loss_of_an_operators_mount_leaves_the_inner_directory_protected(alpha):
    give_lists(alpha, [], inner_list(alpha))
    restart(alpha)
    point = str(mount_point(alpha))
    alpha.ctl_ok("mount", "r0", point, "--promote", "--mkfs", "ext4", "--allow-nonempty")
    inner(alpha).mkdir()
    run(alpha, "r1", inner(alpha))
    (alpha.folder / "slow").touch()
    alpha.ctl_ok("detach", "r0", "--force")
    assert not os.access(inner(alpha), os.W_OK)


def test_no_volume_takes_the_directory_of_a_server_that_has_not_stopped(alpha):
    run(alpha, "r1", inner(alpha))
    (alpha.folder / "fails").touch()
    give_lists(alpha, [f"mount:{inner(alpha)}"], [])
    restart(alpha)
    alpha.promote("r0")
    assert "services of r1" in refusal(alpha, "services", "start", "r0")["why"]


def test_no_attached_volume_takes_the_directory_of_a_server_that_has_not_stopped(alpha):
    run(alpha, "r1", inner(alpha))
    (alpha.folder / "fails").touch()
    give_lists(alpha, [f"mount:{inner(alpha)}"], [])
    restart(alpha)
    alpha.promote("r0")
    alpha.ctl_ok("services", "stop", "r0")
    device = json.loads(alpha.ctl_ok("--json", "attach", "r0"))["device"]
    subprocess.run(["mkfs.ext4", "-q", device], check=True)
    assert "services of r1" in refusal(alpha, "services", "start", "r0")["why"]


@pytest.fixture
def outlived_outside(alpha):
    """The server is r0's, and has outlived that mount."""
    outer, server = f"mount:{mount_point(alpha)}", inner_list(alpha)[1]
    give_lists(alpha, [outer, server], [f"mount:{inner(alpha)}"])
    restart(alpha)
    run(alpha, "r0", mount_point(alpha))
    inner(alpha).mkdir()
    (alpha.folder / "fails").touch()
    alpha.ctl_ok("detach", "r0", "--force")
    assert alpha.ctl("services", "stop", "r0").returncode != 0
    return alpha


def test_start_of_the_daemon_leaves_the_tree_of_the_outer_server_protected(outlived_outside):
    restart(outlived_outside)
    assert not os.access(inner(outlived_outside), os.W_OK)


def test_inner_volume_is_not_mounted_under_the_server_of_the_outer_one(outlived_outside):
    outlived_outside.promote("r1")
    assert "services of r0" in refusal(outlived_outside, "services", "start", "r1")["why"]
