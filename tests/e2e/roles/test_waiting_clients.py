"""`status --check` is not 0 while a client on this node waits, and says what to run."""

import json
import shlex
import signal
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import nbd
import pytest

from repl.api.status import read_node
from repl.health.headline import judge_node
from tests.support.attached import BY_FUSE, attaching_pair, mount_point, traces_of
from tests.support.daemon import PORTS, wait_for
from tests.support.failing_disk import FailingDisk

OK, DEGRADED, CRITICAL = 0, 10, 11


def level(node):
    return judge_node(read_node(node.status())).level.value


def wait_check(node, expected):
    """Wait for a level, and return the volume's status once `replctl` has confirmed it."""
    wait_for(lambda: level(node) == expected, what=f"level {expected}")
    checked = node.ctl("--json", "status", "--check")
    assert checked.returncode == json.loads(checked.stdout)["exit_status"] == expected
    return node.volume()


def run_advice(node, advice):
    program, *arguments = shlex.split(advice)
    assert program == "replctl"
    node.ctl_ok(*arguments)


def connected(node):
    client = nbd.NBD()
    client.connect_uri(node.uri())
    return client


def test_held_client_is_critical_without_a_primary_and_degraded_beside_one(pair):
    alpha, port = pair.alpha, PORTS.take()
    alpha.nbd_options = ('when_secondary = "hold"',)
    alpha.write_config(alpha.config_text().replace("[nbd]", f'metrics = "127.0.0.1:{port}"\n[nbd]'))
    pair.start_in_sync()
    assert level(alpha) == OK
    with ThreadPoolExecutor() as pool:
        try:
            client = pool.submit(connected, alpha)
            volume = wait_check(alpha, CRITICAL)
            assert volume["waiting_clients"]["held"] == 1
            assert volume["next_steps"][0]["command"] in alpha.ctl_ok("status")
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"http://127.0.0.1:{port}/metrics") as page:
                assert b'repl_volume_waiting_clients{kind="held",volume="r0"} 1.0' in page.read()
            pair.beta.promote()
            wait_for(lambda: level(alpha) == DEGRADED)
            pair.beta.ctl_ok("demote", "r0")
            run_advice(alpha, volume["next"])
            wait_for(lambda: client.done() and client.result() and level(alpha) == OK)
        finally:
            alpha.kill()


@pytest.mark.slow
def test_refused_client_counts_only_while_it_retries(pair):
    def level_after_refusal():
        with pytest.raises(nbd.Error):
            connected(pair.alpha)
        return level(pair.alpha)

    pair.start_in_sync()
    assert level_after_refusal() == OK
    wait_for(lambda: level_after_refusal() == CRITICAL)
    wait_check(pair.alpha, OK)


def test_mount_of_a_demoted_volume_is_critical_until_the_advice_is_followed():
    with attaching_pair() as pair:
        alpha = pair.alpha
        pair.start_in_sync()
        here = str(mount_point(alpha))
        alpha.ctl_ok("mount", "r0", here, "--promote", "--mkfs", "ext4", *BY_FUSE)
        alpha.ctl_ok("demote", "r0", "--drop-clients")
        volume = wait_check(alpha, CRITICAL)
        assert volume["waiting_clients"]["device"] == traces_of(alpha).record.device
        run_advice(alpha, volume["next_steps"][0]["command"])
        wait_for(lambda: level(alpha) == OK)


@pytest.mark.slow
def test_dead_monitor_counts_only_while_its_device_is_left():
    with attaching_pair() as pair:
        alpha = pair.alpha
        pair.start_in_sync()
        here = str(mount_point(alpha))
        alpha.ctl_ok("mount", "r0", here, "--promote", "--mkfs", "ext4", *BY_FUSE)
        traces_of(alpha).record.guardian.signal(signal.SIGKILL)
        run_advice(alpha, wait_check(alpha, DEGRADED)["next"].rpartition(":")[2])
        wait_check(alpha, OK)

        alpha.ctl_ok("attach", "r0", *BY_FUSE)
        traces = traces_of(alpha)
        traces.record.guardian.signal(signal.SIGKILL)
        wait_for(lambda: traces.record.device not in traces.left())
        alpha.ctl_ok("demote", "r0", "--drop-clients")
        wait_check(alpha, OK)


@pytest.mark.slow
def test_client_behind_a_hung_disk_is_degraded(pair):
    node = pair.alpha
    disk = pair.mounts.enter_context(FailingDisk.make(pair.folder / "disk"))
    node.peer, node.disk_folder = None, disk.mount
    node.timeouts = {"disk_timeout_s": 0}  # or the check would name the slow disk instead
    node.write_config()
    node.start()
    node.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    node.promote()
    client = connected(node)
    client.pwrite(b"x" * 4096, 0)
    disk.hold("sync")
    try:
        client.aio_flush()
        clients = node.wait_volume(lambda v: v["waiting_clients"], "shows it")["waiting_clients"]
        assert clients["stalled"] == 1
        # This disk reports no free space, which is DEGRADED too: the sentence tells them apart.
        checked = node.ctl("status", "--check")
        assert checked.returncode == DEGRADED and clients["why"] in checked.stdout
    finally:
        disk.release()
    node.wait_volume(lambda v: not v["waiting_clients"], "goes on")
