"""`attach VOL@SNAPSHOT`: a read-only device that has that snapshot's data, or gives an error."""

import contextlib
import json
import mmap
import os
import signal

import pytest

from repl.api.commands import SnapshotDelete
from repl.attach.host import stack
from repl.attach.registry import Folder
from tests.e2e.holder import test_catalogue
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes, wait_ready
from tests.e2e.snapshots.steps import BOTH, code_of, create, delete, holders, write
from tests.support.attached import (
    BY_FUSE,
    attaching_pair,
    frozen,
    monitor_log,
    partition_table,
    refusal,
    shell,
    traces_of,
)
from tests.support.daemon import MIB, ROOT, VolumeSpec, wait_for
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.timeout(600)
NAME = "r0@old"


def first_mib(device):
    """Read past the page cache. `device` is a path or a descriptor. Raises OSError."""
    if not isinstance(device, int):
        with open_direct(device) as file:
            return first_mib(file.fileno())
    with mmap.mmap(-1, MIB) as aligned:
        os.preadv(device, [aligned], 0)
        return aligned[:]


def open_direct(device):
    return os.fdopen(os.open(device, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0)


def take_snapshot(primary):
    """Take the snapshot `old`, and overwrite its data in the volume. Return its first MiB."""
    data = write(primary, (0, MIB))[:MIB]
    create(primary, "old")
    wait_for(lambda: holders(primary) == {"old": BOTH}, what="both nodes have the snapshot")
    write(primary, (0, MIB))
    return data


def attach(node, *options):
    return node.ctl_ok("attach", NAME, *BY_FUSE, *options).strip()


def server_of(node):
    """Return the name of the node that serves this node's device."""
    return monitor_log(node, NAME).rpartition("is served by ")[2].partition(".")[0]


def replace_unnoticed(node, server, primary):
    """Give the name to a new snapshot, while the node's device has no connection to `server`."""
    monitor = traces_of(node, NAME).record.guardian
    monitor.signal(signal.SIGSTOP)
    try:
        server.signal_worker(signal.SIGKILL)
        for change in ("delete", "create"):
            command = ("snapshot", change, NAME)
            wait_for(lambda command=command: not primary.ctl(*command).returncode, DEADLINE_S)
        wait_for(lambda: holders(primary) == {"old": BOTH}, DEADLINE_S, "both have the new one")
    finally:
        monitor.signal(signal.SIGCONT)


def assert_reads_fail(device, fault):
    with open_direct(device) as file:
        fault()
        with pytest.raises(OSError, match="Input/output error"):
            first_mib(file.fileno())


def test_a_snapshot_is_a_read_only_device_until_it_is_detached():
    with attaching_pair(16 * MIB) as pair:
        pair.start_in_sync(primary=pair.alpha)
        data = take_snapshot(pair.alpha)
        beta = pair.beta
        device = attach(beta)
        link = Folder(beta.folder, NAME).link
        assert first_mib(link) == data
        with pytest.raises(PermissionError), open(device, "r+b", buffering=0) as file:
            file.write(bytes(512))
        assert attach(beta) == device
        shown = {"volume": "r0", "snapshot": "old", "device": device, "frozen": ""}
        assert beta.status()["snapshot_devices"] == [shown]
        assert device in beta.ctl_ok("status", "r0")
        assert code_of(beta, SnapshotDelete(name="old")) == "SNAPSHOT_IN_USE"
        beta.ctl_ok("detach", NAME)
        assert not link.is_symlink()
        assert not beta.status()["snapshot_devices"]
        delete(beta, "old")


@pytest.mark.slow
def test_bad_requests_leave_no_attachment():
    with attaching_pair(16 * MIB) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        create(alpha, "old")
        for words, code in [
            (("attach", "r0@new"), "NO_SUCH_SNAPSHOT"),
            (("attach", "r1@old"), "NO_SUCH_VOLUME"),
            (("attach", "r0@"), "USAGE"),
            (("attach", "r0@a/b"), "USAGE"),
            (("attach", NAME, "--keep-hold"), "USAGE"),
            (("attach", NAME, "--take-over"), "USAGE"),
            (("detach", NAME), "NOT_ATTACHED"),
        ]:
            assert json.loads(alpha.ctl("--json", *words).stdout)["error"]["code"] == code
        assert not list(alpha.folder.glob("attached/r*"))


@pytest.mark.slow
def test_a_snapshot_with_the_longest_name_has_its_partitions_unless_they_are_unwanted():
    with attaching_pair(16 * MIB) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        (alpha.folder / "table").write_bytes(partition_table(MIB, MIB))
        shell(alpha, 'nbdcopy table "$URI"', URI=alpha.uri())
        name = "a._:+-".ljust(64, "z")
        create(alpha, name)
        for options, count in (((), 2), (("--no-partitions",), 0)):
            device = alpha.ctl_ok("attach", f"r0@{name}", *BY_FUSE, *options).strip()
            assert len(stack.partitions(device)) == count
            alpha.ctl_ok("detach", f"r0@{name}")
            assert not stack.partitions(device)


@pytest.mark.slow
def test_a_local_device_outlives_its_daemon_but_never_reads_a_successor():
    with attaching_pair(16 * MIB) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        data = take_snapshot(alpha)
        device = attach(beta)
        beta.kill()
        beta.start()
        assert first_mib(device) == data
        beta.ctl_ok("detach", NAME)
        pair.wait_in_sync()

        device = attach(beta, "--dead-after", "3")
        assert_reads_fail(device, lambda: replace_unnoticed(beta, beta, alpha))


@pytest.mark.slow
def test_a_device_that_waits_for_its_daemon_is_detached_without_force():
    with attaching_pair(16 * MIB) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        create(alpha, "old")
        attach(alpha)
        traces = traces_of(alpha, NAME)
        alpha.kill()
        wait_for(lambda: frozen(alpha, NAME), what="the device waits")
        alpha.ctl_ok("detach", NAME)
        assert not traces.left()


@pytest.mark.slow
def test_a_node_without_a_replica_reads_from_any_copy_but_never_from_a_successor():
    with attaching_nodes(3) as nodes:
        primary, secondary = test_catalogue.create(nodes)
        gamma = nodes["gamma"]
        data = take_snapshot(primary)
        gamma.ctl_ok("attach", "r0", *BY_FUSE)
        device = attach(gamma)
        assert first_mib(device) == first_mib(attach(secondary)) == data
        assert server_of(secondary) == secondary.name
        secondary.ctl_ok("detach", NAME)
        gamma.ctl_ok("detach", "r0")
        assert refusal(gamma, "snapshot", "delete", NAME)["code"] == "SNAPSHOT_IN_USE"

        for fail, recover in (("kill", "start"), ("freeze", "thaw")):
            server = nodes[server_of(gamma)]
            getattr(server, fail)()
            assert first_mib(device) == data
            getattr(server, recover)()
            primary, secondary = wait_ready(primary, secondary)
        gamma.kill()
        assert first_mib(device) == data
        gamma.start()

        server = nodes[server_of(gamma)]
        traces = traces_of(gamma, NAME)
        assert_reads_fail(device, lambda: replace_unnoticed(gamma, server, primary))
        wait_for(lambda: not traces.left(), DEADLINE_S, "the device is gone")
        assert first_mib(attach(gamma)) != data


@pytest.mark.slow
def test_a_device_moves_on_when_its_node_deletes_the_snapshot_to_free_space():
    with attaching_nodes(2) as nodes:
        alpha, beta = nodes
        nodes.share(alpha, beta, VolumeSpec(size_bytes=16 * MIB))
        alpha.volumes = (VolumeSpec(size_bytes=16 * MIB, options=('snapshot_size = "10MiB"',)),)
        alpha.write_config()
        nodes.start()
        primary, _secondary = wait_ready(alpha, beta)
        write(primary, (0, 16 * MIB))
        data = take_snapshot(primary)
        device = attach(alpha)
        assert server_of(alpha) == "alpha"
        write(primary, (0, 16 * MIB))
        wait_for(lambda: alpha.events("SNAPSHOT_GIVEN_UP"), what="alpha has no copy")

        def read_or_fail():
            with contextlib.suppress(OSError):
                return first_mib(device)
            return None

        assert wait_for(read_or_fail, DEADLINE_S, "a read succeeds") == data
        assert server_of(alpha) == "beta"


@pytest.mark.slow
def test_only_an_upgraded_node_serves_a_device():
    with attaching_nodes(3) as nodes:
        for name in BOTH:
            nodes[name].root = released_tree(RELEASE_0_4)
        primary, secondary = test_catalogue.create(nodes)
        gamma = nodes["gamma"]
        data = take_snapshot(primary)
        assert refusal(gamma, "attach", NAME, *BY_FUSE)["code"] == "PEER_TOO_OLD"
        secondary.stop()
        secondary.root = ROOT
        secondary.start()
        assert first_mib(attach(gamma)) == data
        assert server_of(gamma) == secondary.name
