"""Real nodes take a new configuration, and gain and lose volumes, while a client writes."""

import contextlib
import json
import os
import signal
from dataclasses import replace

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS, Reload
from repl.messages.errors import ReplError
from tests.e2e.judging import assert_promises_kept
from tests.support.daemon import MIB, PORTS, ROOT, VolumeSpec, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, RestingClient
from tests.support.released import released_tree

slow = pytest.mark.slow
R1 = VolumeSpec("r1", 4 * MIB)


def reload(node):
    node.write_config()
    return Client(str(node.control)).run(Reload())


def refusal(node):
    with pytest.raises(ReplError) as caught:
        reload(node)
    return caught.value.code


def ctl(node, *words):
    """Return the command's JSON, or the code of its error."""
    reply = json.loads(node.ctl("--json", *map(str, words)).stdout)
    return reply["error"]["code"] if "error" in reply else reply


def events(node, volume=None):
    return [each["code"] for each in Client(str(node.control)).events(0, volume, follow=False)]


def names(node):
    return [volume["name"] for volume in node.status()["volumes"]]


def r1_ledger():
    return Ledger(R1.size_bytes // 4096, seed=1, block_bytes=4096)


@contextlib.contextmanager
def undisturbed(pair, ledger):
    """Write to r0 meanwhile. Its client, its workers and its link must notice nothing."""
    pair.start_in_sync(pair.alpha)
    with RestingClient(ledger, pair.alpha.tcp_uri(), depth=2) as client:
        client.wait_acknowledged(20)
        losses = [events(node, "r0").count("PEER_DISCONNECTED") for node in pair.nodes]
        yield
        client.wait_acknowledged(20)
    assert (client.connections, client.error_replies) == (1, [])
    assert losses == [events(node, "r0").count("PEER_DISCONNECTED") for node in pair.nodes]
    for node in pair.nodes:
        assert node.volume()["worker_starts_total"] == 1
        assert "Traceback" not in node.log_text()
    assert_promises_kept(pair, pair.alpha, ledger)


@pytest.mark.covers("field/change-while-serving", "drbd/add-disk")
def test_a_volume_comes_and_goes_while_another_is_written(small_pair, small_ledger):
    pair, alpha, beta, ledger = small_pair, small_pair.alpha, small_pair.beta, r1_ledger()
    file = alpha.folder / "conf.d/r1.toml"
    with undisturbed(pair, small_ledger):
        on_peer = ctl(alpha, "volume", "create", "r1", "--size", "4M")["run_on_peer"]
        beta.ctl_ok(*on_peer.split()[1:])
        pair.wait_in_sync("r1")
        alpha.promote("r1")
        with RestingClient(ledger, alpha.uri("r1"), depth=2) as client:
            client.wait_acknowledged(20)
            assert ctl(alpha, "volume", "remove", "r1", "--confirm", "r1") == "VOLUME_IN_USE"
            text = file.read_text()
            for node in pair.nodes:
                (node.folder / "conf.d/r1.toml").rename(node.folder / "aside")
                assert refusal(node) == "VOLUME_IN_USE"
                (node.folder / "aside").rename(node.folder / "conf.d/r1.toml")
        assert_promises_kept(pair, alpha, ledger, "r1")
        (beta.state_dir / "undo/r1").mkdir(parents=True, exist_ok=True)
        ctl(beta, "volume", "remove", "r1", "--confirm", "r1", "--delete-data")
        assert ctl(alpha, "volume", "remove", "r1") == "NOT_CONFIRMED" and file.read_text() == text
        ctl(alpha, "volume", "remove", "r1", "--confirm", "r1")
        assert names(alpha) == names(beta) == ["r0"] and not file.exists()
        assert not beta.backing("r1").exists() and not list(beta.state_dir.glob("*/r1*"))
        ledger.judge_file(alpha.backing("r1"))


@pytest.mark.parametrize("export", ["any", pytest.param("primary", marks=slow)])
@pytest.mark.covers("field/change-while-serving")
def test_addresses_limits_and_timeouts_change_under_a_client(small_pair, small_ledger, export):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    for node in pair.nodes:
        node.volumes = (replace(node.volumes[0], options=(f'export = "{export}"',)),)
        node.write_config()
    with undisturbed(pair, small_ledger):
        for node in pair.nodes:
            node.peer_port, node.nbd_port = PORTS.take(), PORTS.take()
            pair.other(node).peer = (node.name, node.peer_port)
            node.timeouts = {"peer_timeout_s": 30, "ping_interval_s": 0.2}
            options = (*node.volumes[0].options, 'resync_rate_limit = "50MB/s"')
            node.volumes = (replace(node.volumes[0], options=options),)
        alpha.nbd_options = ("limits.clients = 1",)
        assert reload(alpha)["pending"] == []
        beta.write_config()
        beta.process.send_signal(signal.SIGHUP)
        wait_for(lambda: "CONFIG_RELOADED" in events(beta))
        for node in pair.nodes:
            assert node.volume()["resync_order"]["rate_limit_bytes_per_s"] == 50_000_000
        second = LedgerClient(small_ledger, alpha.tcp_uri()).start()
        with contextlib.suppress(Exception):
            second.join()
        assert alpha.status()["nbd"]["limits"]["clients"] == 1
    # The old addresses are closed, so only the new ones can bring the link back.
    for verb in ("disconnect", "connect"):
        Client(str(alpha.control)).run(COMMANDS[verb](), "r0")
    pair.wait_in_sync()
    assert alpha.volume()["worker_starts_total"] == 1


@slow
def test_a_reloaded_peer_timeout_decides_when_a_frozen_peer_is_dropped(small_pair):
    alpha, beta = small_pair.nodes
    alpha.timeouts = {"peer_timeout_s": 600}
    alpha.write_config()
    small_pair.start_in_sync(alpha)
    alpha.timeouts = {"peer_timeout_s": 2}
    reload(alpha)
    beta.freeze()
    alpha.wait_alone()


@slow
def test_keys_that_wait_are_shown_and_take_effect_at_the_volumes_start(small_pair):
    alpha, beta = small_pair.nodes
    alpha.peer, peer = None, alpha.peer
    alpha.write_config()
    small_pair.start()
    alpha.wait_open()
    log, program = alpha.folder / "service.log", alpha.folder / "service"
    program.write_text(f'#!/bin/sh\necho "$1" >> {log}\n')
    program.chmod(0o755)
    before = alpha.volumes[0]
    alpha.peer = peer
    alpha.volumes = (VolumeSpec("r0", 2 * before.size_bytes, (f'start = ["command:{program}"]',)),)
    pending = reload(alpha)["pending"]
    assert {each["key"]: each["effect"] for each in pending} == {
        "volumes.r0.size": "grow",
        "volumes.r0.peers": "volume-restart",
        "volumes.r0.start": "volume-restart",
    }
    assert alpha.status()["config"]["pending"] == pending
    dead = alpha.signal_worker(signal.SIGKILL)
    volume = alpha.wait_volume(lambda v: not v["problem"] and v["worker_pid"] != dead, "restarts")
    assert (volume["peers"], volume["size_bytes"]) == ([], before.size_bytes)
    alpha.volumes = (replace(alpha.volumes[0], size_bytes=before.size_bytes),)
    reload(alpha)
    alpha.ctl_ok("volume", "stop", "r0")
    assert ctl(alpha, "metadata", "dump", "r0")["metadata"]["volume"] == "r0"
    alpha.ctl_ok("volume", "start", "r0")
    assert alpha.status()["config"]["pending"] == []
    small_pair.wait_in_sync()
    alpha.promote()
    alpha.wait_volume(lambda v: v["services"]["state"] == "running", "runs its service")
    alpha.volumes = (replace(alpha.volumes[0], size_bytes=2 * before.size_bytes),)
    (waiting,) = reload(alpha)["pending"]
    alpha.ctl_ok(*waiting["next"].split()[1:])
    assert alpha.status()["config"]["pending"] == []
    alpha.volumes = ()
    assert refusal(alpha) == "VOLUME_IN_USE"
    assert alpha.stop() == 0 and "stop" in log.read_text().split()
    assert "Traceback" not in alpha.log_text() + beta.log_text()


@slow
@pytest.mark.parametrize("corrected", ["alpha", "beta"])
def test_a_volume_created_with_two_sizes_is_corrected_as_the_status_advises(small_pair, corrected):
    sizes, node = {"alpha": 4 * MIB, "beta": 8 * MIB}, getattr(small_pair, corrected)
    for each in small_pair.nodes:
        each.volumes = (VolumeSpec("r0", sizes[each.name]),)
        each.write_config()
    small_pair.start()
    node.wait_volume(lambda v: "adopt r0 --discard" in v["next"], "refuses the peer's size")
    node.volumes = small_pair.other(node).volumes
    plan = reload(node)
    assert plan["changes"] == [] and len(plan["pending"]) + len(plan["notes"]) == 1
    if corrected == "alpha":
        node.backing().unlink()
    node.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    node.wait_volume(lambda v: v["size_bytes"] == node.volumes[0].size_bytes, "has the new size")
    assert node.status()["config"]["pending"] == []


@slow
def test_a_size_that_was_raised_before_a_start_is_shown_as_waiting(small_pair):
    alpha = small_pair.alpha
    alpha.start()
    size_bytes = alpha.wait_open()["size_bytes"]
    alpha.stop()
    alpha.volumes = (VolumeSpec("r0", 2 * size_bytes),)
    alpha.write_config()
    alpha.start()
    alpha.wait_open()
    (waiting,) = alpha.status()["config"]["pending"]
    assert (waiting["effect"], waiting["old"]) == ("grow", str(size_bytes))


@slow
def test_a_removed_volume_resumes_with_its_backing_and_frees_its_name_without(small_pair):
    pair, alpha, beta, ledger = small_pair, small_pair.alpha, small_pair.beta, r1_ledger()
    for node in pair.nodes:
        node.volumes += (R1,)
        node.write_config()
    pair.start_in_sync(alpha, ("r1",))
    ctl(beta, "volume", "remove", "r1", "--confirm", "r1")
    assert "r1" not in beta.config_path.read_text()
    with LedgerClient(ledger, alpha.uri("r1")) as client:
        client.wait_acknowledged(20)
    ctl(beta, "volume", "create", "r1", "--size", "4M", "--backing", beta.backing("r1"))
    assert_promises_kept(pair, alpha, ledger, "r1")
    assert not list(beta.state_dir.glob("volumes/*retired*"))

    (beta.folder / "conf.d/r1.toml").unlink()
    for node in (beta, alpha):
        ctl(node, "volume", "remove", "r1", "--confirm", "r1")
    created = ctl(beta, "volume", "create", "r1", "--size", "8M")
    assert created["backing"] != str(beta.backing("r1"))
    ledger.judge_file(beta.backing("r1"))
    alpha.stop()
    alpha.backing("r1").unlink()
    alpha.volumes = (alpha.volumes[0], VolumeSpec("r1", 8 * MIB))
    alpha.write_config()
    alpha.start()
    pair.wait_in_sync("r1")

    # The backing of a volume that was not removed is never created anew.
    alpha.stop()
    alpha.backing("r1").rename(alpha.folder / "moved.img")
    alpha.start()
    assert alpha.wait_closed("r1")["problem"]["code"] == "BACKING_MISSING"
    alpha.write_config(alpha.config_text().replace("r1.img", "moved.img"))
    assert ctl(alpha, "config", "reload")["reopened"] == ["r1"]
    pair.wait_in_sync("r1")


@slow
def test_refused_commands_leave_the_files_and_foreign_data_alone(small_pair):
    alpha = small_pair.alpha
    alpha.start()
    alpha.wait_open()
    image = alpha.folder / 'a "b" é.img'
    image.write_bytes(b"x" * 2 * MIB)
    create = ("volume", "create", "r1", "--size")
    for words, code in [
        (("volume", "create", "r0", "--size", "1M"), "VOLUME_EXISTS"),
        (("volume", "create", "r1"), "USAGE"),
        ((*create, "1M", "--peer", "gamma"), "CONFIG_INVALID"),
        ((*create, "1M", "--backing", alpha.backing()), "CONFIG_INVALID"),
        ((*create, "1M", "--backing", alpha.folder / "no/r1.img"), "CONFIG_INVALID"),
        ((*create, "4M", "--backing", image), "CONFIG_INVALID"),
        (("volume", "remove", "r1", "--confirm", "r1"), "NO_SUCH_VOLUME"),
    ]:
        assert ctl(alpha, *words) == code, words
    assert isinstance(ctl(alpha, *create, "1M", "--backing", "/proc/r1.img"), str)
    assert names(alpha) == ["r0"] and not os.listdir(alpha.folder / "conf.d")
    assert alpha.status()["config"]["failure"] is None

    alpha.timeouts = {"peer_timeout_s": 9}
    alpha.write_config(alpha.config_text())
    assert ctl(alpha, *create, "1M") == "RELOAD_PENDING"
    alpha.ctl_ok("config", "reload")
    created = ctl(alpha, "volume", "create", "r1", "--backing", image)
    assert created["volume"]["problem"]["code"] == "BACKING_UNKNOWN"
    ctl(alpha, "volume", "remove", "r1", "--confirm", "r1", "--delete-data")
    assert names(alpha) == ["r0"] and image.read_bytes() == b"x" * 2 * MIB


@slow
def test_a_volume_added_under_etcd_fails_over_and_its_name_can_be_used_again(lab):
    for _ in range(2):
        for node in lab.nodes:
            node.volumes += (R1,)
            reload(node)
        lab.wait_in_sync("r1")
        lab.alpha.ctl("promote", "r1")
        primary = lab.wait_ready("r1")
        for node in (primary, lab.other(primary)):
            node.wait_primary("r1")
            node.volumes = node.volumes[:1]
            if node is not primary:
                node.wait_alone("r1")
            assert reload(node)["removed"] == ["r1"]
            node.backing("r1").unlink()
    lab.assert_promises_kept()


@slow
def test_pacemaker_starts_an_added_volume_and_must_stop_it_before_its_removal(make_pacemaker_lab):
    lab = make_pacemaker_lab()
    lab.start()
    resources = lab.volume_resources().replace("r0", "r1")
    for node in lab.nodes:
        node.volumes += (R1,)
        reload(node)
        assert node.volume("r1")["problem"]["code"] == "VOLUME_STOPPED"
    lab.configure(resources)
    primary = lab.wait_ready("r1")
    for node in lab.nodes:
        node.volumes = node.volumes[:1]
    assert refusal(primary) == "VOLUME_IN_USE"
    role = ("--meta", "--set-parameter", "target-role", "--parameter-value", "Stopped")
    lab.run("crm_resource", "--resource", "r1-clone", *role)
    lab.wait_idle()
    for node in lab.nodes:
        node.wait_volume(lambda v: v["worker_state"] == "stopped", "is stopped", "r1")
        assert reload(node)["removed"] == ["r1"]
    lab.wait_idle()
    lab.assert_promises_kept()
    assert lab.failures() == [] and not lab.power_switch.fenced


@slow
def test_a_daemon_of_the_last_release_is_named_as_too_old(small_pair):
    alpha = small_pair.alpha
    alpha.root = released_tree()
    alpha.start()
    alpha.root = ROOT
    assert ctl(alpha, "config", "reload") == "DAEMON_TOO_OLD"
    assert ctl(alpha, "volume", "create", "r1", "--size", "1M") == "DAEMON_TOO_OLD"
    assert not (alpha.folder / "conf.d").exists()


@slow
def test_a_removal_with_its_data_warns_of_the_snapshots(small_pair):
    small_pair.start_in_sync(small_pair.alpha, ("r0",))
    refused = small_pair.beta.ctl("volume", "remove", "r0", "--delete-data")
    assert "snapshots" in refused.stderr
