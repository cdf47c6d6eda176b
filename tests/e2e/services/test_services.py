"""Services follow the primary through stops, crashes, failed starts and failed disks."""

import contextlib
import json
import shlex
import signal

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS
from tests.support.attached import attaching_pair, mount_point, shell, traces_of
from tests.support.daemon import Node, VolumeSpec, wait_for
from tests.support.etcd import Voters
from tests.support.lab import Lab
from tests.support.pair import Pair
from tests.support.services import (
    Scripted,
    blockers,
    configure,
    outcome,
    scripted_pair,
    wait_services,
)


def health(node):
    return node.volume()["health"]["level"]


def failure(node, *arguments):
    return json.loads(node.ctl("--json", *arguments).stdout)["error"]


def mounting(pair):
    """Give both nodes a mount and a scripted service after it; return their `Scripted`."""
    both = [Scripted(node.folder) for node in pair.nodes]
    for node, scripted in zip(pair.nodes, both, strict=True):
        configure(node, f"mount:{mount_point(node)}", scripted.entry("a"))
    return both


def start_formatted(pair):
    pair.start_in_sync()
    pair.alpha.ctl_ok("mount", "r0", str(mount_point(pair.alpha)), "--promote", "--mkfs", "ext4")
    wait_services(pair.alpha, "running")


def test_filesystem_is_made_as_status_says_and_follows_a_switch_and_a_restart():
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        on_alpha, on_beta = mounting(pair)
        pair.start_in_sync(primary=alpha)
        (blocker,) = wait_services(alpha, "unformatted")["blockers"]
        assert (health(alpha), on_alpha.calls()) == ("degraded", [])
        shell(alpha, blocker["next"].removeprefix("on alpha:"))
        alpha.ctl_ok("wait", "r0", "--for", "services", "--timeout", "60")
        (mount_point(alpha) / "file").write_text("kept")
        traces = traces_of(alpha)

        beta.ctl_ok("switch", "r0")
        assert (mount_point(beta) / "file").read_text() == "kept"
        wait_for(lambda: not traces.left())

        assert beta.stop() == 0
        assert not mount_point(beta).is_mount()
        beta.start()
        wait_services(beta, "running")
        assert (mount_point(beta) / "file").read_text() == "kept"
        assert on_beta.calls() == ["start a", "stop a", "start a"]


@pytest.mark.slow
def test_crash_of_a_worker_or_the_daemon_keeps_the_mount_and_a_secondary_cleans_up():
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        on_alpha, _ = mounting(pair)
        start_formatted(pair)
        traces = traces_of(alpha)
        killed = alpha.signal_worker(signal.SIGKILL)
        alpha.wait_volume(lambda v: v["worker_pid"] != killed and v["serving"], "serves again")
        assert on_alpha.take_calls() == ["start a"]

        alpha.kill()
        alpha.start()
        wait_services(alpha, "running")
        calls, is_same_mount = on_alpha.take_calls(), traces_of(alpha).record.guardian.pid
        # A slow restart costs the device, and then its users are restarted too.
        is_same_mount = is_same_mount == traces.record.guardian.pid
        assert calls == (["start a"] if is_same_mount else ["stop a", "start a"])

        alpha.kill()
        wait_for(lambda: not mount_point(alpha).is_mount())
        with pytest.raises(PermissionError):
            (mount_point(alpha) / "stray").touch()
        alpha.start()
        wait_services(alpha, "running")
        assert on_alpha.take_calls() == ["stop a", "start a"]

        pair.wait_in_sync()
        traces = traces_of(alpha)
        alpha.kill()
        beta.promote("r0", "--peer-dead", "alpha")
        alpha.start()
        wait_services(alpha, "stopped", peer_state="running")
        assert on_alpha.calls() == ["stop a"]
        wait_for(lambda: not traces.left())
        (mount_point(alpha) / "not immutable any more").touch()


@pytest.mark.slow
@pytest.mark.parametrize("is_adopted", [False, True])
@pytest.mark.parametrize("cause", ["maintenance", "shutdown"])
def test_service_that_does_not_stop_cannot_write_to_the_bare_directory(cause, is_adopted):
    with attaching_pair() as pair:
        alpha = pair.alpha
        on_alpha, _ = mounting(pair)
        start_formatted(pair)
        alpha.ctl_ok("services", "stop", "r0")
        if is_adopted:
            alpha.ctl_ok("mount", "r0", str(mount_point(alpha)))
        alpha.ctl_ok("services", "start", "r0")
        on_alpha.make("fail-stop-a")
        if cause == "shutdown":
            alpha.stop()
        else:
            assert outcome(alpha, "services", "stop", "r0") == "SERVICE_FAILED"
        assert not mount_point(alpha).is_mount()
        with pytest.raises(PermissionError):
            (mount_point(alpha) / "stray").touch()


@pytest.mark.slow
def test_mount_point_is_writable_again_once_the_last_service_has_stopped():
    with attaching_pair() as pair:
        alpha = pair.alpha
        on_alpha, _ = mounting(pair)
        start_formatted(pair)
        on_alpha.make("fail-stop-a")
        assert outcome(alpha, "services", "stop", "r0") == "SERVICE_FAILED"
        on_alpha.mend("fail-stop-a")
        alpha.ctl_ok("services", "stop", "r0")
        (mount_point(alpha) / "not immutable any more").touch()


@pytest.mark.slow
def test_busy_or_foreign_mount_keeps_the_volume_here():
    with attaching_pair() as pair:
        alpha = pair.alpha
        on_alpha, _ = mounting(pair)
        start_formatted(pair)
        with open(mount_point(alpha) / "open", "w"):
            error = failure(alpha, "switch", "r0")
        assert error["code"] == "SWITCH_FAILED"
        assert error["next"].endswith("replctl switch r0") and "umount" not in error["next"]
        assert on_alpha.take_calls() == ["start a", "stop a", "start a"]

        alpha.ctl_ok("umount", str(mount_point(alpha)))
        wait_for(lambda: on_alpha.calls() == ["stop a", "start a"])
        assert mount_point(alpha).is_mount()

        alpha.ctl_ok("services", "stop", "r0")
        assert (wait_services(alpha, "held")["error"], health(alpha)) == (None, "degraded")
        (other := alpha.folder / "other").mkdir()
        alpha.ctl_ok("mount", "r0", str(other))
        assert outcome(pair.beta, "switch", "r0", "--drop-clients") == "DEVICE_IN_USE"
        assert outcome(alpha, "services", "start", "r0") == "SERVICE_FAILED"
        assert other.is_mount()
        alpha.ctl_ok("umount", str(other))
        pair.beta.ctl_ok("services", "start", "r0")
        assert mount_point(alpha).is_mount()

        on_alpha.take_calls()
        alpha.ctl_ok("detach-all")
        assert alpha.volume()["services"]["state"] == "held"
        assert (on_alpha.calls(), mount_point(alpha).is_mount()) == (["stop a"], False)
        assert blockers(alpha) == {("alpha", "SERVICE_UNAVAILABLE")}


@pytest.mark.slow
def test_stray_file_in_the_mount_point_is_hidden_with_a_warning():
    with attaching_pair() as pair:
        (stray := mount_point(pair.beta) / "stray").touch()
        mounting(pair)
        start_formatted(pair)
        pair.alpha.ctl_ok("switch", "r0")
        assert mount_point(pair.beta).is_mount() and not stray.exists()
        assert blockers(pair.beta) == set()
        warned = ["MOUNT_HIDES_FILES" in node.ctl_ok("--json", "events") for node in pair.nodes]
        assert warned == [False, True]
        pair.alpha.ctl_ok("switch", "r0")
        assert stray.exists()


@pytest.mark.slow
def test_stop_of_the_daemon_syncs_and_removes_a_busy_mount():
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        mounting(pair)
        start_formatted(pair)
        with open(mount_point(alpha) / "file", "wb", buffering=0) as file:
            file.write(b"not synced")
            assert alpha.stop() == 0
            assert not mount_point(alpha).is_mount()
        beta.promote("r0", "--peer-dead", "alpha")
        wait_services(beta, "running")
        assert (mount_point(beta) / "file").read_bytes() == b"not synced"


@pytest.mark.slow
def test_failed_service_names_the_command_to_repeat(small_pair):
    on_alpha, _ = scripted_pair(small_pair, "a")
    small_pair.start_in_sync(primary=small_pair.alpha)
    wait_services(small_pair.alpha, "running")
    on_alpha.make("fail-stop-a")
    on_alpha.make("fail-start-a")
    for command in ("replctl demote r0", "replctl services start r0"):
        error = failure(small_pair.alpha, *command.split()[1:])
        assert error["code"] == "SERVICE_FAILED"
        assert error["next"].endswith(command)


@pytest.mark.slow
def test_different_lists_show_on_both_nodes(small_pair):
    for node, name in zip(small_pair.nodes, "ab", strict=True):
        configure(node, Scripted(node.folder).entry(name))
    small_pair.start_in_sync(primary=small_pair.alpha)
    for node in small_pair.nodes:
        wait_for(lambda node=node: {code for _, code in blockers(node)} == {"SERVICES_DIFFER"})
        assert health(node) == "degraded"


@pytest.mark.slow
def test_forced_demotion_cuts_the_device_off_before_its_users_are_stopped():
    with attaching_pair() as pair:
        # This stop writes to the volume, so it would hang on a device that is only frozen.
        script = 'test $1 = start || dd if=/dev/zero of="$0/sub/file" count=1 conv=fsync || :'
        for node in pair.nodes:
            command = shlex.join(["/bin/sh", "-c", script, str(mount_point(node))])
            user = {"service": f"command:{command}", "stop_timeout_s": 30}
            configure(node, f"mount:{mount_point(node)}", user)
        start_formatted(pair)
        (mount_point(pair.alpha) / "sub").mkdir()
        traces = traces_of(pair.alpha)
        pair.alpha.ctl_ok("demote", "r0", "--drop-clients")
        assert wait_services(pair.alpha, "stopped")["error"] is None
        wait_for(lambda: not traces.left())


@contextlib.contextmanager
def mounting_lab(**options):
    """Yield a running lab whose blank volume is to be mounted on /srv/data."""
    with Lab.make((VolumeSpec("r0", 32 << 20),), lease_s=2.0, **options) as lab:
        lab.start_voters()
        for node in lab.nodes:
            node.machine.call("mkdir", "/srv/data")
            configure(node, "mount:/srv/data")
            node.start()
        try:
            wait_services(lab.alpha, "unformatted", peer_state="stopped")
            yield lab
        finally:
            for node in lab.nodes:
                node.ctl("detach-all")


@pytest.mark.slow
def test_failed_disk_moves_the_filesystem_to_the_peer():
    with mounting_lab(failing_disks=True) as lab:
        wait_for(lambda: ("alpha", "UNFORMATTED") in blockers(lab.beta, "failover"))
        lab.alpha.ctl_ok("mount", "r0", "/srv/data", "--mkfs", "ext4")
        lab.wait_ready()
        on_alpha = lab.alpha.machine.call
        on_alpha("sh", "-c", "echo kept >/srv/data/file; sync -f /srv/data")
        lab.alpha.disk.fail("write")
        on_alpha("sh", "-c", "echo lost >/srv/data/other; sync /srv/data/other")
        wait_services(lab.beta, "running")
        assert lab.beta.machine.call("cat", "/srv/data/file").stdout == "kept\n"
        assert wait_services(lab.alpha, "stopped")["error"] is None
        assert on_alpha("mountpoint", "/srv/data").returncode


@pytest.mark.slow
def test_services_come_back_after_a_reboot_without_an_engine():
    with Lab.make() as lab:
        for node in lab.nodes:
            node.failover = ()
        on_alpha, on_beta = scripted_pair(lab, "a")
        Pair.start(lab)
        lab.wait_in_sync()
        lab.alpha.ctl_ok("switch", "r0")
        assert lab.alpha.stop() == 0
        lab.power_off(lab.alpha)
        lab.boot(lab.alpha)
        wait_services(lab.alpha, "running")
        assert (on_alpha.calls(), on_beta.calls()) == (["start a", "stop a", "start a"], [])


@pytest.mark.slow
def test_failed_start_hands_over_once_and_a_retry_mends_both_nodes(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    with Voters.make() as voters:
        voters.serve(pair, lease_s=2.0)
        on_alpha, on_beta = scripted_pair(pair, "a", "b")
        on_alpha.make("fail-start-b")
        on_beta.make("fail-start-b")
        pair.start()
        for node in pair.nodes:
            wait_services(node, "failed", peer_state="failed")
        assert beta.volume()["serving"]
        for node in pair.nodes:
            wait_for(lambda node=node: health(node) == "critical")
            assert blockers(node, "failover") >= {(n.name, "SERVICE_FAILED") for n in pair.nodes}
        # The failures are known again after a reconnect, so the volume still stays.
        for verb in ("disconnect", "connect"):
            Client(str(alpha.control)).run(COMMANDS[verb](), "r0")
        pair.wait_in_sync()
        wait_services(beta, "failed", peer_state="failed")
        once = ["start a", "start b", "stop b", "stop a"]
        assert (on_alpha.take_calls(), on_beta.take_calls()) == (once, once)

        on_alpha.mend("fail-start-b")
        assert outcome(alpha, "services", "start", "r0") == "SERVICE_FAILED"
        wait_services(alpha, "running", peer_state="failed")
        assert health(alpha) == "degraded"
        on_beta.mend("fail-start-b")
        alpha.ctl_ok("services", "start", "r0")
        wait_for(lambda: health(alpha) == health(beta) == "ok")

        assert alpha.stop() == 0
        wait_services(beta, "running")
        assert on_alpha.calls() == ["start a", "start b", "stop b", "stop a"]


@pytest.mark.slow
def test_obstacles_of_the_secondary_show_on_both_nodes_and_go_when_mended(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    on_alpha = Scripted(alpha.folder)
    configure(alpha, on_alpha.entry("a"))
    pair.start_in_sync(primary=alpha)
    wait_for(lambda: blockers(alpha) == {("beta", "SERVICES_MISSING")})
    assert outcome(beta, "services", "start", "r0") == "NO_SERVICES"

    beta.stop()
    configure(beta, f"command:{beta.folder}/scripted/service a")
    beta.start()
    for node in pair.nodes:
        node.wait_volume(lambda v: v["services"], "has services")
        wait_for(lambda node=node: blockers(node) == {("beta", "SERVICE_UNAVAILABLE")})
    Scripted(beta.folder)
    wait_for(lambda: health(alpha) == health(beta) == "ok")


@pytest.mark.slow
def test_client_that_a_service_started_does_not_bar_a_switch(small_pair):
    pair = small_pair
    client = "import nbd, sys, time; h = nbd.NBD(); h.connect_uri(sys.argv[1]); time.sleep(60)"
    for node in pair.nodes:
        start = shlex.join(["/usr/bin/python3", "-c", client, node.uri()])
        pid_file = node.folder / "client.pid"
        script = (
            f"case $0 in start) {start} & echo $! >{pid_file};; *) kill $(cat {pid_file});; esac"
        )
        configure(node, f"command:/bin/sh -c {shlex.quote(script)}")
    pair.start_in_sync(primary=pair.alpha)
    try:
        pair.alpha.wait_volume(lambda v: v["clients"], "has its client")
        assert outcome(pair.alpha, "switch", "r0")["primary"] == "beta"
    finally:
        for node in pair.nodes:
            node.stop()


@pytest.mark.slow
def test_hanging_service_delays_no_other_volume_and_a_lone_node_resumes(short_folder):
    node = Node("alpha", short_folder / "alpha")
    scripted = Scripted(node.folder)
    node.volumes = tuple(
        VolumeSpec(name, 1 << 20, (f'start = ["{scripted.entry(name)}"]',)) for name in ("r0", "r1")
    )
    scripted.make("hang-start-r1")
    node.start()
    try:
        for name in ("r1", "r0"):
            node.wait_volume(lambda v: v["promotable"]["ok"], "is promotable", name)
            node.promote(name)
        wait_services(node, "running")
        assert node.volume("r1")["services"]["state"] == "starting"
        assert outcome(node, "switch", "r0") == "NO_SUCH_PEER"
        assert node.stop() == 0
        assert {"stop r0", "stop r1"} < set(scripted.calls())
        node.start()
        wait_services(node, "running")
    finally:
        scripted.mend("hang-start-r1")
        node.clean_up()


@pytest.mark.slow
def test_a_secondary_that_cannot_reach_the_primary_does_not_claim_to_start_the_services(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    for node in pair.nodes:
        configure(node, Scripted(node.folder).entry("a"))
    pair.start_in_sync(primary=alpha)
    wait_services(alpha, "running")
    alpha.ctl_ok("services", "stop", "r0")
    beta.ctl_ok("disconnect", "r0")
    beta.wait_volume(lambda v: v["peers"][0]["connection_state"] != "connected", "is apart")
    assert outcome(beta, "services", "start", "r0") == "PEER_NOT_IN_SYNC"
    alpha.ctl_ok("services", "start", "r0")
