"""Another filesystem is mounted over the directory of running services, or over its parent."""

import shlex
import subprocess

import pytest

from tests.support.attached import attaching_pair, force_detach, mount_point, own_mounts, refusal
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.immutable import make_removable
from tests.support.pair import Pair
from tests.support.services import configure, wait_services

pytestmark = pytest.mark.slow
PROGRAM = """#!/bin/sh
echo "$2" >>"$(dirname "$0")/calls"
"""


def directory(node):
    return mount_point(node) / "data"


def calls(node):
    return (node.folder / "calls").read_text().split()


@pytest.fixture
def alpha():
    with attaching_pair() as pair:
        for node in pair.nodes:
            directory(node).mkdir()
            words = shlex.join([str(node.folder / "server"), str(directory(node))])
            configure(node, f"mount:{directory(node)}", f"command:{words}")
            (node.folder / "server").write_text(PROGRAM)
            (node.folder / "server").chmod(0o755)
        pair.start_in_sync()
        pair.alpha.promote("r0")
        wait_services(pair.alpha, "unformatted")
        pair.alpha.ctl_ok("mount", "r0", str(directory(pair.alpha)), "--mkfs", "ext4")
        wait_services(pair.alpha, "running")
        yield pair.alpha


def cover(node, point):
    (directory(node) / "rows").write_text("not synced")
    subprocess.run(["mount", "-t", "tmpfs", "other", point], check=True)


def test_services_return_to_a_volume_whose_directory_was_covered(alpha):
    cover(alpha, directory(alpha))
    wait_for(lambda: calls(alpha) == ["start", "stop", "start"], 60)
    assert (directory(alpha) / "rows").read_text() == "not synced"


def test_services_stay_stopped_while_the_parent_is_covered(alpha):
    cover(alpha, mount_point(alpha))
    try:
        directory(alpha).mkdir()
        wait_services(alpha, "failed")
        assert calls(alpha) == ["start", "stop"]
    finally:
        for point in (mount_point(alpha), directory(alpha)):
            subprocess.run(["umount", point], check=True)
    alpha.ctl_ok("services", "start", "r0")
    assert (directory(alpha) / "rows").read_text() == "not synced"


@pytest.fixture
def nested():
    """r1 runs on alpha, inside the directory of r0, which runs on beta."""
    volumes = (VolumeSpec("r0", 64 * MIB), VolumeSpec("r1", 64 * MIB))
    with own_mounts(), Pair.make(volumes) as pair:
        for node in pair.nodes:
            directory(node).mkdir(parents=True)
            outer = f'[volumes.r0]\nstart = ["mount:{mount_point(node)}"]\n'
            text = node.config_text().replace("[volumes.r0]\n", outer)
            node.write_config(f'{text}start = ["mount:{directory(node)}"]\n')
        directory(pair.beta).rmdir()
        pair.start_in_sync()
        try:
            for node, volume, place in (
                (pair.alpha, "r1", directory),
                (pair.beta, "r0", mount_point),
            ):
                node.promote(volume)
                wait_for(lambda n=node, v=volume: n.volume(v)["services"]["state"] == "unformatted")
                node.ctl_ok("mount", volume, str(place(node)), "--mkfs", "ext4")
                wait_for(lambda n=node, v=volume: n.volume(v)["services"]["state"] == "running")
            yield pair
        finally:
            for node in pair.nodes:
                node.stop()
                force_detach(node)
                make_removable(mount_point(node))


def test_switch_does_not_mount_one_volume_over_another(nested):
    assert "would hide r1" in refusal(nested.beta, "switch", "r0")["why"]


def test_operator_does_not_mount_one_volume_over_another(nested):
    nested.beta.ctl_ok("demote", "r0")
    point = str(mount_point(nested.alpha))
    error = refusal(nested.alpha, "mount", "r0", point, "--promote", "--allow-nonempty")
    assert "would hide r1" in error["why"]
