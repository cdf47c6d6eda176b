"""Real daemons take their snapshots along to a changed `snapshot_dir`."""

import json
import os
import shlex
import subprocess

import pytest

from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_shortage import wait_short
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import ctl, wait_healthy
from tests.support.three_replicas import running_nodes, wait_serving


def take_two(node, volume="r0"):
    contents = {}
    for name in ("one", "two"):
        contents[name] = steps.write(node, (0, MIB), volume=volume)
        steps.create(node, name, volume)
    steps.write(node, (MIB // 2, MIB), volume=volume)
    return contents


def configure(node, folder, *options):
    node.volumes = (VolumeSpec("r0", steps.SIZE_BYTES, (f'snapshot_dir = "{folder}"', *options)),)
    node.write_config()


def areas_in(folder):
    return sorted(path.name for path in folder.glob("*@*"))


def assert_nothing_lost(pair, contents):
    """The peer would replace lost snapshots, so the events must show no loss either."""
    pair.wait_in_sync()
    steps.assert_on_both(pair, contents)
    for node in pair.nodes:
        assert "SNAPSHOTS_LOST" not in node.log_text()


def wait_moved(node, folder):
    wait_for(lambda: not areas_in(node.state_dir / "snapshots"), what="the old copy is deleted")
    assert len(areas_in(folder)) == 1


@pytest.fixture
def disk(served):
    """Another filesystem, for beta."""
    point = served.beta.folder / "disk"
    point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "none", point], check=True)
    served.mounts.callback(subprocess.run, ["umount", point], check=True)
    return point


def resize(disk, size):
    subprocess.run(["mount", "-o", f"remount,size={size}", disk], check=True)


def test_both_nodes_start_with_another_directory_and_keep_their_snapshots(served):
    contents = take_two(served.alpha)
    for node in served.nodes:
        assert node.stop() == 0
        (node.folder / "new").mkdir()
        configure(node, node.folder / "new")
    served.start()
    assert_nothing_lost(served, contents)
    for node in served.nodes:
        wait_moved(node, node.folder / "new")


@pytest.mark.slow
def test_a_crash_amid_the_copy_to_another_filesystem_costs_no_snapshot(served, disk):
    alpha, beta = served.nodes
    contents = take_two(alpha)
    assert beta.stop() == 0
    configure(beta, disk)
    # The copy hangs when it opens this.
    obstacle = next(beta.state_dir.glob("snapshots/r0@*")) / "pipe"
    os.mkfifo(obstacle)
    beta.start()
    wait_for(lambda: areas_in(disk), what="the copy has begun")
    beta.wait_volume(lambda v: (v["problem"] or {}).get("code") == "SNAPSHOTS_MOVING", "waits")
    adopted = beta.ctl("--json", "volume", "adopt", "r0", "--discard", "--confirm", "r0")
    assert json.loads(adopted.stdout)["error"]["code"] == "SNAPSHOTS_MOVING"
    steps.write(alpha, (2 * MIB, MIB))
    beta.kill()
    obstacle.unlink()
    beta.start()
    assert_nothing_lost(served, contents)
    wait_moved(beta, disk)


@pytest.mark.slow
def test_a_node_whose_new_disk_is_full_serves_from_the_old_one_and_says_so(served, disk):
    alpha, beta = served.nodes
    contents = take_two(alpha)
    configure(beta, disk)
    beta.ctl_ok("config", "reload")
    resize(disk, "1m")
    for verb in ("stop", "start"):
        beta.ctl_ok("volume", verb, "r0")
    assert_nothing_lost(served, contents)
    status = beta.volume()
    assert status["snapshots"]["not_moved"]["code"] == "SNAPSHOTS_NOT_MOVED"
    assert status["health"]["level"] == "degraded"

    resize(disk, "64m")
    for verb in ("stop", "start"):
        beta.ctl_ok("volume", verb, "r0")
    assert_nothing_lost(served, contents)
    assert "not_moved" not in beta.volume()["snapshots"]
    wait_moved(beta, disk)


@pytest.mark.slow
def test_snapshots_outlast_a_rename_a_missing_directory_and_an_undelete(tmp_path):
    new = tmp_path / "new"
    new.mkdir()
    with running_nodes(2, lease_s=2.0) as nodes:
        alpha, beta = nodes

        def assert_has_snapshots(name):
            wait_healthy(alpha, name)
            primary = wait_serving(nodes, name)
            for snapshot, content in contents.items():
                assert steps.read(primary, f"{name}@{snapshot}") == content

        ctl(alpha, "create", "db", "4MiB")
        contents = take_two(wait_serving(nodes, "db"), "db")
        ctl(alpha, "set", "db", f"snapshot_dir={new}")
        ctl(alpha, "rename", "db", "shop")  # it restarts both replicas
        assert_has_snapshots("shop")
        assert len(areas_in(new)) == 2

        gone = tmp_path / "gone"
        gone.mkdir()
        ctl(alpha, "set", "shop", f"snapshot_dir={gone}")
        gone.rmdir()
        for node in nodes:
            assert node.stop() == 0
        nodes.start()
        assert_has_snapshots("shop")
        gone.mkdir()
        ctl(alpha, "delete", "shop", "--confirm", "shop")
        ctl(beta, "undelete", "shop", "--as", "back")
        assert_has_snapshots("back")
        assert all("SNAPSHOTS_LOST" not in node.log_text() for node in nodes)

        ctl(alpha, "delete", "back", "--confirm", "back", "--purge")
        wait_for(lambda: not areas_in(gone), what="the snapshots are erased")


def start_without_disk(served):
    """Start beta with an empty mount point. Return the snapshots' contents, and beta's problem."""
    beta = served.beta
    (beta.folder / "disk").mkdir()
    assert beta.stop() == 0
    configure(beta, beta.folder / "disk")
    beta.start()
    served.wait_in_sync()
    contents = take_two(served.alpha)
    assert beta.stop() == 0
    (beta.folder / "disk").rename(beta.folder / "unmounted")
    (beta.folder / "disk").mkdir()
    beta.start()
    return contents, wait_short(beta)


def test_a_replica_waits_until_the_disk_of_its_snapshots_is_mounted(served):
    contents, _problem = start_without_disk(served)
    steps.write(served.alpha, (0, MIB))
    (served.beta.folder / "unmounted").rename(served.beta.folder / "disk")
    assert_nothing_lost(served, contents)


@pytest.mark.slow
def test_the_advice_for_a_lost_disk_ends_the_wait_and_keeps_the_peers_snapshots(served):
    contents, problem = start_without_disk(served)
    (command,) = (each["command"] for each in problem["next_steps"] if each["loses"])
    subprocess.run(shlex.split(command), check=True)
    served.wait_in_sync()
    steps.assert_on_both(served, contents)


@pytest.mark.slow
def test_a_replica_without_snapshot_size_does_not_wait_for_a_move(served, disk):
    alpha, beta = served.nodes
    contents = take_two(alpha)
    assert beta.stop() == 0
    # A copy would hang when it opens this.
    os.mkfifo(next(beta.state_dir.glob("snapshots/r0@*")) / "pipe")
    configure(beta, disk, "snapshot_size = 0")
    beta.start()
    served.wait_in_sync()
    assert beta.stop() == 0
    configure(beta, disk)
    beta.start()
    steps.assert_on_both(served, contents)
    wait_moved(beta, disk)
