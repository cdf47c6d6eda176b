"""A grow reaches the attached device and its mounted filesystem, while they are written."""

import json
import os

import pytest

from tests.e2e.growth.test_grow import grow
from tests.support.attached import (
    BY_FUSE,
    FileWriter,
    attaching_pair,
    broken_promises,
    mount_point,
    shell,
)
from tests.support.daemon import MIB
from tests.support.services import configure, wait_services

#: The smallest XFS has 300 MiB.
SIZE_BYTES = 320 * MIB
slow = pytest.mark.slow


def filesystem_bytes(folder):
    found = os.statvfs(folder)
    return found.f_blocks * found.f_frsize


@pytest.mark.slow
def test_a_mounted_xfs_grows_from_the_secondary_while_it_is_written():
    with attaching_pair(SIZE_BYTES) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        folder = mount_point(alpha)
        device = alpha.ctl_ok("attach", "r0", "--way", "fuse").strip()
        alpha.ctl_ok("mount", "r0", str(folder), "--mkfs", "xfs")
        with FileWriter(folder, seed=1, count=100_000) as writer:
            writer.read(5)
            assert device in grow(beta, "1G")["reason"]
            assert filesystem_bytes(folder) > 900 * MIB
            writer.read(len(writer.promises) + 20)
        alpha.ctl_ok("umount", str(folder))
        alpha.ctl_ok("detach", "r0")
        alpha.ctl_ok("demote", "r0")
        beta.promote()
        beta.ctl_ok("mount", "r0", str(mount_point(beta)))
        assert filesystem_bytes(mount_point(beta)) > 900 * MIB
        assert broken_promises(mount_point(beta), writer.promises) == []
        beta.ctl_ok("umount", str(mount_point(beta)))


@slow
def test_repeating_the_command_grows_a_filesystem_that_could_not_follow():
    with attaching_pair(SIZE_BYTES) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        folder = mount_point(alpha)
        alpha.ctl_ok("mount", "r0", str(folder), "--mkfs", "xfs", *BY_FUSE)
        shell(alpha, "mount -o remount,ro $DIR", DIR=folder)
        failed = beta.ctl("--json", "volume", "grow", "r0", "+704M")
        assert "GROW_INCOMPLETE" in failed.stdout and f"grow r0 {1 << 30}" in failed.stdout
        shell(alpha, "mount -o remount,rw $DIR", DIR=folder)
        alpha.kill()
        alpha.start()
        alpha.wait_primary()
        (folder / "thawed").write_text("x")
        shell(alpha, "sync -f $DIR", DIR=folder)
        grow(alpha, "1G")
        assert filesystem_bytes(folder) > 900 * MIB
        alpha.ctl_ok("umount", str(folder))


@slow
def test_a_mounted_ext4_grows_or_the_advice_grows_it():
    with attaching_pair(SIZE_BYTES) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        folder = mount_point(alpha)
        alpha.ctl_ok("mount", "r0", str(folder), "--mkfs", "ext4", *BY_FUSE)
        done = alpha.ctl("--json", "volume", "grow", "r0", "1G")
        if done.returncode:
            error = json.loads(done.stdout)["error"]
            assert "CAP_SYS_RESOURCE" in error["why"]
            shell(alpha, error["next"].partition(":  ")[2])
        assert filesystem_bytes(folder) > 900 * MIB
        alpha.ctl_ok("umount", str(folder))


@slow
def test_a_service_s_ext4_grows_or_the_advice_grows_it_beside_the_daemon():
    with attaching_pair(SIZE_BYTES) as pair:
        alpha, folder = pair.alpha, mount_point(pair.alpha)
        for node in pair.nodes:
            configure(node, f"mount:{mount_point(node)}")
        pair.start_in_sync(primary=alpha)
        alpha.ctl_ok("mount", "r0", str(folder), "--mkfs", "ext4", *BY_FUSE)
        wait_services(alpha, "running")
        done = pair.beta.ctl("--json", "volume", "grow", "r0", "1G")
        if done.returncode:
            shell(alpha, json.loads(done.stdout)["error"]["next"].partition(":  ")[2])
        wait_services(alpha, "running", blockers=[])
        assert filesystem_bytes(folder) > 900 * MIB
        alpha.ctl_ok("services", "stop", "r0")
