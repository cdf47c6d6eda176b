"""The Node service beside what kubelet, other pods and crashes do on a node."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from repl.attach.drivers.loop_device import binding_of
from repl.attach.host.host import Host
from tests.e2e.csi.test_node import cluster
from tests.support.attached import force_detach, traces_of
from tests.support.cluster import install_programs
from tests.support.csi import BLOCK, DEADLINE_S, EXT4, XFS, Driver, Use, running
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.immutable import make_removable
from tests.support.listing import ctl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
KINDS = {"ext4": EXT4, "xfs": XFS, "block": BLOCK}


def sh(*words):
    ran = Host().run(*map(str, words))
    assert not ran.status, ran.output
    return ran.output.strip()


@pytest.fixture(scope="module")
def gamma():
    with cluster() as (nodes,):
        yield nodes["gamma"]


@contextlib.contextmanager
def claim(node, kind, *options, prefix=(), name=""):
    """Yield the use of a new volume, whose replicas are on the other nodes."""
    name = name or f"v{os.urandom(3).hex()}"
    size, mkfs = "320MiB" if kind == "xfs" else "32MiB", ["--mkfs", kind] * (kind != "block")
    ctl(node, "create", name, size, "--nodes", "alpha,beta", *mkfs)
    with running(Driver(node.control, node.folder / "csi.sock", *options, prefix=prefix)) as driver:
        use = Use(node, driver, KINDS[kind], name)
        use.name, use.file = name, use.target if kind == "block" else use.target / "file"
        try:
            yield use
        finally:
            force_detach(node)
            Host().run("umount", "--lazy", str(use.target))
            if use.target.is_dir():
                make_removable(use.target)


def publish(use, **fields):
    use.driver.NodePublishVolume(**use.staged | use.published, **use.how, **fields)


def write(use):
    with use.file.open("wb", buffering=0) as file:
        file.write(b"kept")
        os.fsync(file.fileno())


def is_kept(use):
    with use.file.open("rb") as file:
        return file.read(4) == b"kept"


def kill_monitor(node, use):
    monitor = traces_of(node, use.name).record.guardian
    monitor.signal(signal.SIGKILL)
    wait_for(lambda: not monitor.alive, what="the monitor ends")


@contextlib.contextmanager
def agent():
    """Keep a copy of all mounts, as a pod does that sees kubelet's directory."""
    command = ["unshare", "--mount", "sh", "-c", "echo; read _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield


def test_an_agent_with_a_copy_of_the_mounts_does_not_keep_the_volume(gamma):
    with claim(gamma, "ext4") as use:
        use.begin().file.write_text("kept")
        traces = traces_of(gamma, use.name)
        with agent():
            use.driver.NodeUnpublishVolume(**use.published)
            use.driver.NodeUnstageVolume(**use.staged)
            assert not traces.left()
        assert is_kept(use.begin())
        use.end()


def test_a_stage_cancels_an_operators_pending_release(gamma):
    with claim(gamma, "ext4") as use:
        use.begin()
        assert not ctl(gamma, "detach", use.name, "--deferred")["detached"]
        use.driver.NodeStageVolume(**use.staged, **use.how)
        assert not gamma.status()["pending_releases"]
        use.end()


def publish_read_only_from_a_container():
    """Run below a process 1 of the test's own, whose mounts are the host's."""
    sh("mount", "-t", "tmpfs", "programs", "/usr/local/sbin")
    install_programs(Path("/usr/local/sbin"))
    sh("mount", "--make-rshared", "/")
    # The cluster must stay in this mount namespace.
    sys.modules["tests.e2e.holder.scene"].own_mounts = contextlib.nullcontext
    container = ("unshare", "--mount", "--propagation=slave")
    with (
        cluster() as (nodes,),
        claim(nodes["gamma"], "ext4", "--enter-host", prefix=container) as use,
    ):
        use.begin().driver.NodeUnpublishVolume(**use.published)
        for _ in range(2):
            publish(use, readonly=True)
        assert not os.access(use.target, os.W_OK)
        writable = use.staged | use.published | use.how
        assert use.driver.status("NodePublishVolume", **writable) == "ALREADY_EXISTS"
        with agent():
            use.end()


def test_a_read_only_publish_from_a_container_can_be_repeated():
    script = "from tests.e2e.csi import test_kubelet_cases as it\n"
    script += "it.publish_read_only_from_a_container()"
    machine = ["unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-c", '"$@"; exit $?', "-"]
    subprocess.run([*machine, sys.executable, "-c", script], cwd=ROOT, check=True)


@pytest.mark.parametrize("kind", KINDS)
def test_the_next_pod_gets_a_new_device_after_its_monitor_was_killed(gamma, kind):
    with claim(gamma, kind) as use:
        write(use.begin())
        for is_unstaged in (False, True):
            with agent():
                kill_monitor(gamma, use)
                with contextlib.suppress(OSError):
                    write(use)  # an XFS shuts itself down at this
                assert use.driver.NodeGetVolumeStats(**use.path).volume_condition.abnormal
                use.driver.NodeUnpublishVolume(**use.published)
                if is_unstaged:
                    use.driver.NodeUnstageVolume(**use.staged)
                    use.driver.NodeStageVolume(**use.staged, **use.how)
                publish(use)
            assert is_kept(use)
        use.end()


def test_an_ext4_grows_for_the_next_pod_on_a_host_that_cannot_grow_it_mounted(gamma):
    with claim(gamma, "ext4", prefix=("setpriv", "--bounding-set=-sys_resource")) as use:
        write(use.begin())
        driver = use.driver
        for size_bytes, is_unstaged in ((64 * MIB, True), (129 * MIB, False)):
            size = {"capacity_range": {"required_bytes": size_bytes}}
            driver.until_done("ControllerExpandVolume", volume_id=use.name, **size)
            use.begin()  # kubelet has restarted, and the pod keeps its mount
            assert driver.status("NodeExpandVolume", **use.path, **size) != "OK"
            driver.NodeUnpublishVolume(**use.published)
            if is_unstaged:
                driver.NodeUnstageVolume(**use.staged)
                driver.NodeStageVolume(**use.staged, **use.how)
            publish(use)
            driver.NodeExpandVolume(**use.path, **size)
            assert driver.NodeGetVolumeStats(**use.path).usage[0].total > size_bytes * 0.7
            assert is_kept(use)
        assert not ctl(gamma, "snapshot", "list", use.name)["snapshots"]
        use.end()


@contextlib.contextmanager
def kubelets_loop(use, pod):
    """Hold a published device open as kubelet does. Yield a test of whether that loop exists."""
    bound = use.target.with_name(pod)
    bound.touch()
    sh("mount", "--bind", use.target, bound)
    loop = sh("losetup", "--find", "--show", bound)
    mark = binding_of(loop)
    try:
        yield lambda: binding_of(loop) == mark
    finally:
        if binding_of(loop) == mark:
            sh("losetup", "--detach", loop)


def test_force_detached_raw_devices_keep_their_numbers_until_the_unstage(gamma):
    with claim(gamma, "block") as use, contextlib.ExitStack() as loops:
        lost = []
        for pod in ("first", "second"):
            exists = loops.enter_context(kubelets_loop(use.begin(), pod))
            lost.append((exists, traces_of(gamma, use.name)))
            gamma.ctl_ok("detach", use.name, "--force", "--keep-hold")
            use.driver.NodeUnpublishVolume(**use.published)
        use.driver.NodeUnstageVolume(**use.staged | {"volume_id": "another"})
        assert all(exists() and traces.left() for exists, traces in lost)
        use.driver.kill()
        use.driver.start()
        use.end()
        wait_for(lambda: not any(exists() or traces.left() for exists, traces in lost))


@pytest.mark.parametrize("kind", ["ext4", "block"])
@pytest.mark.parametrize("victim", ["driver", "monitor"])
def test_repeated_calls_finish_after_a_kill_at_each_step(gamma, victim, kind):
    name = f"{victim}-{kind}"
    (struck := gamma.folder / f"{name}.struck").mkdir()
    faulty = (sys.executable, "-m", "tests.e2e.csi.faulty_driver", victim, str(gamma.folder), name)
    with claim(gamma, kind, prefix=faulty, name=name) as use:

        def repeat(method, **fields):
            def is_done_undisturbed():
                if use.driver.process.poll() is not None:
                    use.driver.start()
                before = set(struck.iterdir())
                status = use.driver.status(method, **fields)
                return status == "OK" and set(struck.iterdir()) == before

            wait_for(is_done_undisturbed, DEADLINE_S / 2, method)

        # Kubernetes attaches once, so no step may cost the node its hold.
        repeat("ControllerPublishVolume", **use.node, **use.how)
        for is_first in (True, False):
            repeat("NodeStageVolume", **use.staged, **use.how)
            repeat("NodePublishVolume", **use.staged | use.published, **use.how)
            if is_first:
                write(use)
            assert is_kept(use)
            traces = traces_of(gamma, name)
            repeat("NodeUnpublishVolume", **use.published)
            repeat("NodeUnstageVolume", **use.staged)
            wait_for(lambda traces=traces: not traces.left(), what="nothing is left")
        assert len(list(struck.iterdir())) >= 8


@pytest.mark.parametrize("kind", ["ext4", "block"])
def test_a_device_that_goes_amid_a_publish_leaves_the_pod_nothing_of_the_host(gamma, kind):
    name = f"bind-{kind}"
    (gamma.folder / f"{name}.struck").mkdir()
    faulty = (sys.executable, "-m", "tests.e2e.csi.faulty_driver", "bind", str(gamma.folder), name)
    with claim(gamma, kind, prefix=faulty, name=name) as use:
        use.driver.until_done("ControllerPublishVolume", **use.node, **use.how)
        use.driver.until_done("NodeStageVolume", **use.staged, **use.how)
        request = use.staged | use.published | use.how
        assert use.driver.status("NodePublishVolume", **request) == "ABORTED"
        write(use.begin())
        use.end()
        assert is_kept(use.begin())
        use.end()


def test_a_filesystem_that_was_left_frozen_is_unstaged(gamma):
    with claim(gamma, "ext4") as use:
        write(use.begin())
        traces = traces_of(gamma, use.name)
        sh("fsfreeze", "--freeze", use.target)
        use.driver.NodeUnpublishVolume(**use.published)
        if (status := use.driver.status("NodeUnstageVolume", **use.staged)) != "OK":
            # Only a new mount reaches the frozen filesystem, which would keep its device for good.
            staging = use.staged["staging_target_path"]
            Host().run("mount", traces.record.device, staging)
            Host().run("fsfreeze", "--unfreeze", staging)
        assert status == "OK" and not traces.left()
