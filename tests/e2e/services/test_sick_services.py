"""Services that die, filesystems that break, and nodes that must let go, with real daemons."""

import contextlib
import fcntl
import os
import shlex
import signal
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.e2e.failover_checks import events
from tests.node.supervisor.services.stage import SYSTEMCTL
from tests.support.attached import attaching_pair, mount_point, traces_of
from tests.support.daemon import MIB, wait_for
from tests.support.etcd import Voters, wait_ready
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree
from tests.support.services import (
    Scripted,
    blockers,
    configure,
    outcome,
    scripted_pair,
    wait_services,
)
from tests.support.sickness import SICKNESSES

pytestmark = pytest.mark.slow
#: The script's `monitor` succeeds before the first mount too, so it seems to run already.
STRAY_STOP = "stop a"

#: EXT4_IOC_SHUTDOWN, which is XFS_IOC_GOINGDOWN too, and its flag to flush the log first.
SHUT_DOWN, FLUSH_LOG = 0x8004587D, 1
#: mkfs.xfs makes nothing smaller.
XFS_BYTES = 320 * MIB


def health(node):
    return node.volume()["health"]["level"]


def run(*command):
    subprocess.run(command, check=True)


def write(node, text):
    with open(mount_point(node) / "file", "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    run("sync", "--file-system", mount_point(node))


def read(node):
    return (mount_point(node) / "file").read_text()


@contextlib.contextmanager
def mounted(*, engine=False, kind="ext4", options="", sickness=None, timeouts=None, plain=False):
    """Yield a pair whose alpha runs a mount and a watched script, `node.scripted`.

    plain: alpha has a plain `replctl mount` instead. `pair.fault` is alpha's `sickness`.
    """
    with contextlib.ExitStack() as stack:
        voters = stack.enter_context(Voters.make()) if engine else None
        pair = stack.enter_context(attaching_pair(XFS_BYTES if kind == "xfs" else 64 * MIB))
        pair.voters = voters
        if sickness is not None:
            pair.fault = SICKNESSES[sickness].prepare(pair.alpha, pair.mounts)
            stack.callback(pair.fault.end)
        for node in pair.nodes:
            node.failover = voters.options(2.0) if engine else ()
            node.timeouts = {**node.timeouts, **(timeouts or {})}
            node.scripted = Scripted(node.folder)
            mount = {"service": f"mount:{mount_point(node)}", "options": options}
            script = {"service": node.scripted.entry("a"), "monitor": True}
            configure(node, *([] if plain else [mount, script]))
        pair.start_in_sync(primary=None if engine else pair.alpha)
        if not plain:
            wait_services(pair.alpha, "unformatted")
        elif engine:  # a mount by hand is a failover blocker
            wait_ready(pair)
        pair.alpha.ctl_ok("mount", "r0", str(mount_point(pair.alpha)), "--mkfs", kind)
        if not plain:
            wait_services(pair.alpha, "running", peer_state="stopped")
        assert plain or not engine or wait_ready(pair) is pair.alpha
        write(pair.alpha, "kept")
        yield pair


def changes(node):
    """Return the starts and stops of the node's script."""
    return [call for call in node.scripted.calls() if not call.startswith("monitor")]


def wait_starts(node, count):
    wait_for(lambda: changes(node).count("start a") >= count, what=f"start number {count}")
    wait_services(node, "running")


# Watching.


def raise_ext4_error(node):
    name = Path(traces_of(node).record.device).name
    Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("a test")


def shut_down(node):
    descriptor = os.open(mount_point(node), os.O_RDONLY)
    fcntl.ioctl(descriptor, SHUT_DOWN, struct.pack("I", FLUSH_LOG))
    os.close(descriptor)


def remount_read_only(node):
    run("mount", "-o", "remount,ro", mount_point(node))


def test_broken_ext4_is_mounted_again_twice_and_then_handed_over():
    with mounted(engine=True, options="errors=remount-ro") as pair:
        alpha, beta = pair.nodes
        with open(mount_point(alpha) / "file"):  # a holder must not keep the restart from working
            raise_ext4_error(alpha)
            wait_starts(alpha, 2)
        write(alpha, "second")
        shut_down(alpha)
        wait_starts(alpha, 3)
        write(alpha, "third")
        remount_read_only(alpha)
        wait_services(beta, "running", peer_state="failed")
        assert read(beta) == "third"


def test_dead_service_is_restarted_and_then_handed_over_past_a_holder_of_the_mount():
    with mounted(engine=True) as pair:
        alpha, beta = pair.nodes
        with open(mount_point(alpha) / "held", "wb", buffering=0) as held:
            held.write(b"not synced")
            alpha.scripted.make("fail-monitor-a")
            wait_services(beta, "running", peer_state="failed")
            assert not mount_point(alpha).is_mount()
        assert changes(alpha) == [STRAY_STOP, *["start a", "stop a"] * 3]
        assert (mount_point(beta) / "held").read_bytes() == b"not synced"
        for node in pair.nodes:
            listed = [(b["node"], b["code"]) for b in node.volume()["failover"]["blockers"]]
            assert listed == [("alpha", "SERVICE_FAILED")]
        assert not alpha.volume()["fitness"]["fit"]


def test_unit_that_was_stopped_is_started_again():
    with attaching_pair() as pair:  # for its mount namespace, in which systemctl is a stand-in
        alpha = pair.alpha
        folder = Scripted(alpha.folder).folder
        properties, stand_in = folder / "properties", folder / "systemctl"
        starts = f'case "$*" in *" start "*) echo ActiveState=active >{properties};; esac\n'
        stand_in.write_text(SYSTEMCTL.replace('"$(dirname "$0")"', str(folder)) + starts)
        stand_in.chmod(0o755)
        (folder / "system").write_text("running\n")
        run("mount", "--bind", stand_in, "/usr/bin/systemctl")
        for node in pair.nodes:
            configure(node, "unit:app")
        pair.start_in_sync(primary=alpha)
        wait_services(alpha, "running")
        properties.write_text("ActiveState=inactive\n")
        alpha.ctl_ok("services", "start", "r0")
        assert properties.read_text() == "ActiveState=active\n"
        properties.write_text("ActiveState=inactive\n")
        wait_for(lambda: properties.read_text() == "ActiveState=active\n")
        assert events(alpha).count("SERVICE_FAILED") == 2


# No outage outlasts its cause.


def test_start_that_fails_on_both_nodes_is_repeated_in_place(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    with Voters.make() as voters:
        voters.serve(pair, lease_s=2.0)
        on_alpha, on_beta = scripted_pair(pair, "a")
        on_alpha.make("fail-start-a")
        on_beta.make("fail-start-a")
        pair.start()
        wait_for(lambda: on_beta.calls().count("stop a") >= 2)
        on_beta.mend("fail-start-a")
        wait_services(beta, "running", peer_state="failed")
        assert (on_alpha.calls(), health(alpha)) == (["start a", "stop a"], "degraded")


def test_handover_that_a_failing_stop_prevents_is_repeated(small_pair):
    pair = small_pair
    with Voters.make() as voters:
        voters.serve(pair, lease_s=2.0)
        on_alpha, _ = scripted_pair(pair, "a", "b")
        on_alpha.make("fail-start-b")
        on_alpha.make("fail-stop-a")
        pair.start()
        wait_for(lambda: events(pair.alpha).count("SWITCH_FAILED") >= 4)
        on_alpha.mend("fail-stop-a")
        wait_services(pair.beta, "running")


def test_old_primary_returns_after_a_switch_that_has_left_no_primary(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    scripted_pair(pair, "a")[1].make("hang-start-a")
    pair.start_in_sync(primary=alpha)
    wait_services(alpha, "running")
    with ThreadPoolExecutor() as pool:
        switching = pool.submit(outcome, alpha, "switch", "r0")
        wait_services(beta, "starting")
        os.kill(alpha.process.pid, signal.SIGSTOP)
        beta.ctl_ok("demote", "r0", "--drop-clients")
        beta.kill()
        os.kill(alpha.process.pid, signal.SIGCONT)
        assert switching.result() == "SWITCH_FAILED"
    beta.start()
    wait_services(alpha, "running")


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_mount_is_thawed_for_a_switch_and_a_lost_role_and_renewed_after_a_shutdown(kind):
    with mounted(kind=kind) as pair:
        alpha, beta = pair.nodes
        for node, command in ((alpha, ["switch"]), (beta, ["demote", "--drop-clients"])):
            traces = traces_of(node)
            run("fsfreeze", "--freeze", mount_point(node))
            node.ctl_ok(*command, "r0")
            wait_for(lambda traces=traces: not traces.left())
        assert "MOUNT_THAWED" in events(alpha)
        alpha.ctl_ok("switch", "r0")
        assert read(alpha) == "kept"

        starts = changes(alpha).count("start a")
        shut_down(alpha)
        wait_starts(alpha, starts + 1)
        assert read(alpha) == "kept"
        write(alpha, "more")


# What a mount brings up to date.


def shown_options(node):
    command = ["findmnt", "--noheadings", "--output=OPTIONS", mount_point(node)]
    return set(subprocess.check_output(command, text=True).strip().split(","))


def free_bytes(node):
    found = os.statvfs(mount_point(node))
    return found.f_bfree * found.f_frsize


@pytest.mark.parametrize(
    ("kind", "options"),
    [("ext4", "noatime"), ("ext4", "nodev,data=journal"), ("xfs", "noatime,discard")],
)
def test_mount_gets_its_options_and_the_size_that_it_has_missed(kind, options):
    with mounted(kind=kind, options=options) as pair:
        alpha = pair.alpha
        assert shown_options(alpha) >= set(options.split(","))
        before_bytes = free_bytes(alpha)
        alpha.ctl_ok("services", "stop", "r0")
        alpha.ctl_ok("volume", "grow", "r0", str(alpha.volume()["size_bytes"] + 128 * MIB))
        alpha.ctl_ok("services", "start", "r0")
        assert free_bytes(alpha) > before_bytes + 100 * MIB
        assert read(alpha) == "kept" and shown_options(alpha) >= set(options.split(","))


# The loser lets go.


@contextlib.contextmanager
def hanging_write(node):
    """Keep a process in a write to the mount, which ends only with the device."""
    target = shlex.quote(str(mount_point(node) / "other"))
    with subprocess.Popen(f"exec dd if=/dev/zero of={target} count=64 conv=fsync", shell=True):
        try:
            yield
        finally:
            node.ctl("detach", "r0", "--force")


@pytest.mark.parametrize("plain", [False, True], ids=["services", "plain"])
def test_primary_whose_disk_hangs_lets_go_when_its_peer_takes_over(plain):
    short = {"disk_timeout_s": 3.0}
    with mounted(engine=True, sickness="writes hang", timeouts=short, plain=plain) as pair:
        alpha, beta = pair.nodes
        traces = traces_of(alpha)
        pair.fault.begin()
        with hanging_write(alpha):
            beta.wait_volume(lambda v: v["serving"], "takes over")
            wait_for(lambda: not set(traces.left()) - {str(alpha.disk_folder)})
        if not plain:
            assert wait_services(alpha, "stopped")["error"] is None
            wait_services(beta, "running")
            assert (changes(alpha), read(beta)) == ([STRAY_STOP, "start a", "stop a"], "kept")


def test_primary_without_peer_and_etcd_lets_go_and_starts_again_when_they_return():
    with mounted(engine=True) as pair:
        alpha, beta = pair.nodes
        traces = traces_of(alpha)
        pair.voters.send_signal(signal.SIGSTOP)
        beta.freeze()
        wait_services(alpha, "stopped")
        wait_for(lambda: not traces.left())
        assert "LETTING_GO" in events(alpha)
        pair.voters.send_signal(signal.SIGCONT)
        wait_starts(alpha, 2)
        assert read(alpha) == "kept"


def test_plain_mount_is_cut_off_while_the_worker_is_silent():
    with mounted(engine=True, timeouts={"worker_timeout_s": 600}, plain=True) as pair:
        traces = traces_of(pair.alpha)
        worker = pair.alpha.signal_worker(signal.SIGSTOP)
        try:
            wait_for(lambda: not traces.left(), 120)
        finally:
            os.kill(worker, signal.SIGCONT)


# A switch off a sick disk.


@pytest.mark.parametrize(
    ("sickness", "typed_on", "engine"),
    [
        ("syncs hang", "alpha", False),
        ("writes hang", "alpha", True),
        ("syncs hang", "beta", True),
        ("backing full", "beta", False),
    ],
)
def test_switch_that_begins_before_the_sickness_is_known_ends_well(sickness, typed_on, engine):
    with mounted(engine=engine, sickness=sickness, timeouts={"disk_timeout_s": 5.0}) as pair:
        # In the other order this write may wait for the disk, and the switch would come too late.
        (mount_point(pair.alpha) / "not synced").write_bytes(os.urandom(16 * MIB))
        pair.fault.begin()
        result = outcome(getattr(pair, typed_on), "switch", "r0")
        assert isinstance(result, dict) and result["primary"] == "beta", result
        assert result["warnings"] and pair.beta.volume()["role"] == "primary"
        wait_services(pair.beta, "running")
        assert read(pair.beta) == "kept"
        assert wait_services(pair.alpha, "stopped")["error"] is None
        assert not mount_point(pair.alpha).is_mount()


def test_plain_mount_on_a_stuck_disk_is_dropped_only_on_request():
    with mounted(sickness="writes hang", timeouts={"disk_timeout_s": 3.0}, plain=True) as pair:
        alpha = pair.alpha
        pair.fault.begin()
        with hanging_write(alpha):
            alpha.wait_volume(lambda v: not v["fitness"]["fit"], "is unfit")
            assert outcome(alpha, "switch", "r0") == "DEVICE_IN_USE"
            assert outcome(alpha, "switch", "r0", "--drop-clients")["primary"] == "beta"
            wait_for(lambda: not mount_point(alpha).is_mount())


def test_switch_to_a_stuck_disk_is_refused():
    with Pair.make(timeouts={"disk_timeout_s": 3.0}) as pair, contextlib.ExitStack() as stack:
        fault = SICKNESSES["disk hangs"].prepare(pair.beta, pair.mounts)
        stack.callback(fault.end)
        on_alpha, _ = scripted_pair(pair, "a")
        pair.start_in_sync(primary=pair.alpha)
        fault.begin()
        pair.alpha.wait_volume(lambda v: v["fitness"]["ailments"], "knows of beta's disk")
        assert [outcome(node, "switch", "r0") for node in pair.nodes] == ["PEER_UNFIT"] * 2
        assert on_alpha.calls() == ["start a"]


def test_peer_of_release_0_2_gets_the_volume_only_without_a_blocker(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    beta.root = released_tree(RELEASE_0_2)
    with Voters.make() as voters:
        voters.serve(pair, lease_s=2.0)
        on_alpha, on_beta = scripted_pair(pair, "a")
        on_alpha.make("fail-start-a")
        on_beta.program.chmod(0o644)
        pair.start()
        wait_for(lambda: on_alpha.calls().count("stop a") >= 2)
        assert ("beta", "SERVICE_UNAVAILABLE") in blockers(alpha)
        assert "SWITCH_STARTED" not in events(alpha)
        on_beta.program.chmod(0o755)
        wait_services(beta, "running")
