"""The Node service with real devices and mounts, and a node that dies under a writer."""

import contextlib
import errno
import os
import signal
import stat
from pathlib import Path

import pytest

from repl.attach.host.host import Host
from repl.csi.protocol import Mode
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes
from tests.support.attached import traces_of
from tests.support.csi import BLOCK, EXT4, XFS, Use, driver_on
from tests.support.daemon import MIB, wait_for
from tests.support.listing import wait_all_up

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@contextlib.contextmanager
def cluster(*names):
    """Yield three nodes, and the drivers of those that are named."""
    with attaching_nodes(3) as nodes, contextlib.ExitStack() as stack:
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes, *(stack.enter_context(driver_on(nodes[name])) for name in names)


def test_a_filesystem_outlives_the_driver_and_a_clone_has_its_files():
    with cluster("gamma") as (nodes, driver):
        gamma, size = nodes["gamma"], {"required_bytes": 320 * MIB}
        driver.until_done("CreateVolume", name="r0", capacity_range=size, volume_capabilities=[XFS])
        use = Use(gamma, driver, XFS)
        assert driver.status("NodePublishVolume", **use.staged | use.published, **use.how) == (
            "FAILED_PRECONDITION"
        )
        use.begin()
        driver.kill()
        (use.target / "file").write_text("kept")
        Host().run("sync", "--file-system", str(use.target))
        driver.start()

        fields = use.staged | use.published | use.how
        assert driver.status("NodePublishVolume", **fields, readonly=True) == "ALREADY_EXISTS"
        fields["target_path"] = str(other := gamma.folder / "other pod")
        alone = {"volume_capability": XFS | {"access_mode": {"mode": Mode.SINGLE_WRITER}}}
        assert driver.status("NodePublishVolume", **fields | alone) == "FAILED_PRECONDITION"
        driver.NodePublishVolume(**fields, readonly=True)
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            (other / "file").write_text("")
        driver.NodeUnpublishVolume(volume_id="r0", target_path=str(other))

        source = {"volume_content_source": {"volume": {"volume_id": "r0"}}}
        size = {"required_bytes": 640 * MIB}
        driver.until_done(
            "CreateVolume", name="r1", capacity_range=size, volume_capabilities=[XFS], **source
        )
        clone = Use(gamma, driver, XFS, "r1").begin()
        assert (clone.target / "file").read_text() == "kept"
        stats = driver.NodeGetVolumeStats(**clone.path)
        assert stats.usage[0].total > 500 * MIB and stats.usage[1].used
        assert driver.status("NodeGetVolumeStats", **use.path | {"volume_id": "r1"}) == "NOT_FOUND"
        use.end()
        clone.end()

        wrong = Use(gamma, driver, EXT4 | {"mount": {"fs_type": "ext4"}})
        driver.ControllerPublishVolume(**wrong.node, **wrong.how)
        assert (
            driver.status("NodeStageVolume", **wrong.staged, **wrong.how) == "FAILED_PRECONDITION"
        )
        wrong.end()

        driver.until_done("CreateVolume", name="blank", volume_capabilities=[BLOCK])
        Use(gamma, driver, EXT4, "blank").begin().end()
        assert not [each for each in Host().mounts() if str(nodes.folder) in each.point]


def test_the_next_publish_fences_a_node_that_only_seems_dead():
    with cluster("gamma", "alpha") as (nodes, on_gamma, on_alpha):
        alpha, gamma = nodes["alpha"], nodes["gamma"]
        alpha.ctl_ok("create", "r0", "16MiB", "--nodes", "beta,alpha")
        old = Use(gamma, on_gamma, BLOCK).begin()
        new = Use(alpha, on_alpha, BLOCK)
        with DeviceWriter(str(old.target), 1) as writer:
            writer.wait_acknowledged(BLOCKS)
            assert on_alpha.status("NodeStageVolume", **new.staged, **new.how) == (
                "FAILED_PRECONDITION"
            )
            monitor = traces_of(gamma).record.guardian
            gamma.freeze()
            monitor.signal(signal.SIGSTOP)
            try:
                new.begin()
                before = new.target.read_bytes()
            finally:
                monitor.signal(signal.SIGCONT)
                gamma.thaw()
            wait_for(lambda: writer.error, DEADLINE_S, "the old node's device fails")
        writer.ledger.judge_file(new.target)
        wait_for(lambda: on_gamma.NodeGetVolumeStats(**old.path).volume_condition.abnormal)
        # The bound node would lead to the next device. It goes last in a forced detach.
        wait_for(lambda: not stat.S_ISBLK(old.target.stat().st_mode), what="it is unbound")
        old.end()
        assert alpha.volume()["holder"]["node"] == "alpha" and alpha.volume()["serving"]
        size = {"capacity_range": {"required_bytes": 24 * MIB}}
        on_alpha.ControllerExpandVolume(volume_id="r0", **size)
        on_alpha.NodeExpandVolume(**new.path, **size)
        assert on_alpha.NodeGetVolumeStats(**new.path).usage[0].total == 24 * MIB
        new.end()
        assert Path(new.begin().target).read_bytes() == before + bytes(8 * MIB)
        new.end()


def test_only_a_publish_gives_a_node_the_volume_and_a_lost_device_takes_no_write():
    with cluster("gamma") as (nodes, driver):
        alpha, gamma = nodes["alpha"], nodes["gamma"]
        alpha.ctl_ok("create", "r0", "16MiB", "--nodes", "alpha,beta", "--mkfs", "ext4")
        use = Use(gamma, driver, EXT4).begin()
        stage, publish = use.staged | use.how, use.staged | use.published | use.how
        assert (
            driver.status("NodeStageVolume", **stage | {"volume_capability": BLOCK})
            == "ALREADY_EXISTS"
        )
        assert (
            driver.status("NodeUnpublishVolume", **use.published | {"volume_id": "r1"})
            == "NOT_FOUND"
        )
        (use.target / "file").write_text("kept")
        driver.NodeUnpublishVolume(**use.published)
        driver.NodeUnstageVolume(**use.staged)
        assert alpha.volume()["holder"]["node"] == "gamma"
        secret = {"volume_capability": EXT4 | {"mount": {"mount_flags": ["key=secret"]}}}
        assert driver.status("NodeStageVolume", **stage | secret) == "INTERNAL"
        assert "secret" not in driver.log_path.read_text()
        driver.NodeStageVolume(**stage)
        driver.NodePublishVolume(**publish)

        traces = traces_of(gamma)
        driver.ControllerUnpublishVolume(**use.node)
        wait_for(lambda: not traces.left(), DEADLINE_S, "the fenced device goes")
        with pytest.raises(PermissionError):
            (use.target / "late").touch()
        driver.NodeUnpublishVolume(**use.published)
        for method, fields in (("NodeStageVolume", stage), ("NodePublishVolume", publish)):
            assert driver.status(method, **fields) == "FAILED_PRECONDITION"
        wait_for(lambda: not driver.ListVolumes().entries[0].status.published_node_ids)
        driver.ControllerPublishVolume(**use.node, **use.how)
        driver.NodePublishVolume(**publish)
        assert (use.target / "file").read_text() == "kept"
        wait_for(lambda: driver.ListVolumes().entries[0].status.published_node_ids == ["gamma"])
        use.end()
