"""A replica that is still opening its snapshots does not pass for one that has none."""

import contextlib

import pytest

from repl.api.client import Client
from repl.attach.client.connect import NoConnection
from repl.attach.client.export_image import ExportImage
from repl.attach.daemon_volumes import DaemonVolumes
from repl.node.supervisor.catalogue import replica_report
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_reload_grace import write_options
from tests.support.daemon import MIB, VolumeSpec
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.fixture
def opening():
    """A node whose peer is down, and the disk that keeps it from opening the snapshot `old`."""
    with Pair.make((VolumeSpec("r0", steps.SIZE_BYTES),)) as pair, contextlib.ExitStack() as stack:
        alpha = pair.alpha
        disk = stack.enter_context(FailingDisk.make(alpha.folder / "disk"))
        stack.callback(alpha.clean_up)
        stack.callback(disk.release)
        alpha.state_dir.mkdir(exist_ok=True, mode=0o700)
        (alpha.state_dir / "snapshots").symlink_to(disk.mount)
        pair.start_in_sync(primary=alpha)
        steps.write(alpha, (0, MIB))
        steps.create(alpha, "old")
        steps.write(alpha, (0, MIB))
        pair.beta.stop()
        alpha.stop()
        disk.hold("read")
        alpha.start()
        disk.wait_held("read")
        alpha.wait_volume(lambda v: v.get("snapshots") and v.get("usage"), "is open")
        yield alpha, disk


def report_of(node):
    return replica_report.of_status(node.volume(), node.name, None)


def test_the_list_is_refused_until_it_is_complete(opening):
    alpha, disk = opening
    refusal = alpha.ctl("snapshot", "list", "r0").stderr
    assert "VOLUME_BUSY" in refusal and "still opening" in refusal
    disk.release()
    assert list(steps.holders(alpha)) == ["old"]


def test_a_reader_is_not_told_that_its_snapshot_does_not_exist(opening):
    alpha, _disk = opening
    address = DaemonVolumes(Client(str(alpha.control))).address("r0")
    with pytest.raises(NoConnection, match="still opening"):
        ExportImage(address, "r0@old", "")


def test_the_replica_may_have_damage(opening):
    alpha, _disk = opening
    assert report_of(alpha).may_have_damage


def test_no_trim_is_advised_that_the_snapshots_might_not_survive(opening):
    alpha, _disk = opening
    assert not report_of(alpha).space.can_keep_trimmed


def test_a_reload_lowers_no_limit(opening):
    alpha, disk = opening
    write_options(alpha, 'snapshot_size = "1MiB"')
    assert "VOLUME_BUSY" in alpha.ctl("config", "reload").stderr
    disk.release()
    assert list(steps.holders(alpha)) == ["old"]
