"""`attach --no-partitions` with the fuse driver. The emulated machine tests udev and kernel-nbd."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from repl.attach.host import stack
from repl.attach.registry import Folder
from tests.e2e.growth.test_grow import grow
from tests.support.attached import (
    BY_FUSE,
    attaching_pair,
    mount_point,
    partition_table,
    refusal,
    shell,
)
from tests.support.daemon import MIB, wait_for

HIDDEN = ("attach", "r0", "--no-partitions", *BY_FUSE)


@pytest.fixture
def partitioned():
    """A pair whose volume has two partitions, and whose primary is alpha."""
    with attaching_pair() as pair:
        pair.start_in_sync(primary=pair.alpha)
        (pair.alpha.folder / "table").write_bytes(partition_table(8 * MIB, 16 * MIB))
        shell(pair.alpha, 'nbdcopy table "$URI"', URI=pair.alpha.uri())
        yield pair


def assert_hidden(device):
    file = Path("/sys/block", Path(device).name, "loop/backing_file")
    assert file.read_text() == "/repl-hidden-r0\n"
    with open(device, "rb") as opened:
        assert os.pread(opened.fileno(), 2, 510) == b"\x55\xaa"
    assert not stack.partitions(device)


def test_a_device_without_partitions_has_the_mark_and_is_not_mounted(partitioned):
    alpha = partitioned.alpha
    found = json.loads(alpha.ctl_ok("--json", *HIDDEN))
    assert found["no_partitions"]
    assert_hidden(found["device"])
    assert refusal(alpha, "mount", "r0", str(mount_point(alpha)))["code"] == "DEVICE_IN_USE"
    assert_hidden(found["device"])


@pytest.mark.slow
def test_a_device_stays_hidden_through_a_restart_a_grow_and_another_attach(partitioned):
    alpha = partitioned.alpha
    device = alpha.ctl_ok(*HIDDEN, "--dead-after", "120").strip()
    alpha.kill()
    alpha.start()
    partitioned.wait_in_sync()
    wait_for(lambda: not json.loads(alpha.ctl_ok("--json", *HIDDEN))["frozen"], what="it resumes")
    grow(alpha, 128 * MIB)
    assert stack.size_bytes(device) == 128 * MIB
    assert alpha.ctl_ok("attach", "r0").strip() == device
    assert_hidden(device)


@pytest.mark.slow
def test_a_device_that_has_partitions_is_not_passed_off_as_hidden(partitioned):
    alpha = partitioned.alpha
    device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
    assert refusal(alpha, *HIDDEN)["code"] == "ATTACH_IMPOSSIBLE"
    assert len(stack.partitions(device)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("has_monitor", [True, False])
def test_a_forced_umount_removes_the_mount_of_such_a_device(partitioned, has_monitor):
    alpha = partitioned.alpha
    device = alpha.ctl_ok(*HIDDEN).strip()
    point = mount_point(alpha)
    point.mkdir(exist_ok=True)
    subprocess.run(["mkfs.ext4", "-qF", device], check=True)
    subprocess.run(["mount", device, point], check=True)
    if not has_monitor:
        monitor = Folder(alpha.folder, "r0").load().guardian
        monitor.signal(signal.SIGKILL)
        wait_for(lambda: not monitor.alive)
    alpha.ctl("umount", str(point), "--force")
    assert not point.is_mount()
