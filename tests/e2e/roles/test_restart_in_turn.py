"""`replctl volume restart` on real daemons, under a writer."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Restart
from repl.messages.errors import ReplError
from tests.e2e.holder.scene import BLOCKS, DeviceWriter, attaching_nodes
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.attached import BY_FUSE
from tests.support.daemon import wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import ctl, error_of, follow, wait_all_up, wait_healthy
from tests.support.patience import PATIENCE
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.services import configure, scripted_pair, wait_services
from tests.support.three_replicas import create_three, judge_three, running_nodes

RESTART = ("volume", "restart", "r0")


def add_key(node, line):
    """Give a node's last volume another key, and return the reload's result."""
    node.write_config(f"{node.config_path.read_text()}{line}\n")
    return ctl(node, "config", "reload")


def starts(*nodes):
    return [node.volume()["worker_starts_total"] for node in nodes]


def steps_of(result):
    return [f"{each['action']} {each['node']}" for each in result["steps"]]


def writer(ledger, nodes):
    uris = [node.uri() for node in nodes]
    return RestingClient(ledger, uris, depth=4, flush_every=16, reconnect=True)


def test_a_pair_without_etcd_restarts_under_a_writer(small_pair, small_ledger):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    (advice,) = {add_key(node, "spin = false")["pending"][0]["next"] for node in (alpha, beta)}
    advised = advice.split()[1:]
    with writer(small_ledger, small_pair.nodes) as client:
        client.wait_acknowledged(20)
        assert error_of(beta, *advised)["code"] == "DEMOTE_CLIENTS"
        planned = ctl(beta, *advised, "--drop-clients", "--dry-run")
        assert starts(alpha, beta) == [1, 1]
        result = ctl(beta, *advised, "--drop-clients")
        client.wait_acknowledged(20)
    assert steps_of(result) == ["restart beta", "switch beta", "restart alpha", "switch alpha"]
    assert planned["steps"] == result["steps"]
    assert [node.volume()["spin"] for node in (alpha, beta)] == [False, False]
    assert not ctl(alpha, *advised)["changed"]
    assert_no_error_reached(client)
    assert_promises_kept(small_pair, alpha, small_ledger)


@pytest.mark.slow
def test_the_secondarys_restart_does_not_disturb_a_client(small_pair, small_ledger):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    add_key(beta, "spin = false")
    with RestingClient(small_ledger, alpha.uri(), depth=4) as client:
        client.wait_acknowledged(20)
        assert steps_of(ctl(alpha, *RESTART, "--pending")) == ["restart beta"]
        client.wait_acknowledged(20)
    assert not (client.error_replies or client.connection_losses)
    assert_promises_kept(small_pair, alpha, small_ledger)


@pytest.mark.slow
def test_no_replica_stops_while_it_is_needed(small_pair):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    ctl(alpha, "resync", "r0", "pause")
    assert "resync r0 resume" in error_of(beta, *RESTART)["next"]
    ctl(alpha, "resync", "r0", "resume")
    # The restart has begun while all was well.
    control = Client(str(alpha.control))
    progress = control.run(Restart(), "r0")["progress"]
    ctl(beta, "disconnect", "r0")
    alpha.wait_alone()
    assert control.run(Restart(progress=progress), "r0")["waiting"]["is_stalled"]
    assert [error_of(node, *RESTART)["code"] for node in (alpha, beta)] == ["PEER_NOT_IN_SYNC"] * 2
    assert starts(alpha, beta) == [1, 1]


@pytest.mark.slow
def test_services_that_an_operator_has_stopped_stay_stopped(small_pair):
    alpha, beta = small_pair.nodes
    on_alpha, on_beta = scripted_pair(small_pair, "a")
    small_pair.start_in_sync(primary=alpha)
    wait_services(alpha, "running")
    ctl(alpha, "services", "stop", "r0")
    ctl(alpha, *error_of(beta, *RESTART)["next"].split()[1:])
    assert on_beta.calls() == []
    on_alpha.take_calls()
    ctl(beta, *RESTART)
    assert (on_alpha.calls(), on_beta.calls()) == (["stop a", "start a"], ["start a", "stop a"])


@pytest.mark.slow
def test_services_that_cannot_run_with_the_new_settings_fail_the_restart(small_pair):
    alpha, beta = small_pair.nodes
    scripted_pair(small_pair, "a")
    small_pair.start_in_sync(primary=alpha)
    wait_services(alpha, "running")
    configure(alpha, f"command:{alpha.folder}/missing")
    ctl(alpha, "config", "reload")
    assert error_of(alpha, *RESTART, "--pending")["code"] == "SERVICE_UNAVAILABLE"
    wait_services(beta, "running")


@pytest.mark.slow
def test_a_new_backing_is_left_to_the_operator(small_pair):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    alpha.write_config(alpha.config_text().replace(str(alpha.backing()), f"{alpha.backing()}.new"))
    ctl(alpha, "config", "reload")
    assert "another backing" in error_of(beta, *RESTART, "--pending")["why"]
    assert alpha.volume()["serving"] and starts(alpha, beta) == [1, 1]


@pytest.mark.slow
def test_an_interrupted_restart_leaves_no_replica_stopped_and_goes_on(small_pair):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    for node in small_pair.nodes:
        add_key(node, "spin = false")
    command = [sys.executable, "-m", "repl.cli.main", f"--socket={alpha.control}", *RESTART]
    with alpha.popen([*command, "--pending"], stderr=subprocess.PIPE, text=True) as child:
        assert "beta" in child.stderr.readline()
        child.send_signal(signal.SIGTERM)
        advised = re.search(r"replctl (volume restart r0 --pending)", child.stderr.read())[1]
    assert child.returncode == 130
    ctl(beta, *advised.split())
    assert starts(alpha, beta) == [2, 2]


@pytest.mark.slow
def test_a_peer_of_release_0_5_is_refused(small_pair):
    alpha, beta = small_pair.nodes
    beta.root = released_tree(RELEASE_0_5)
    small_pair.start_in_sync(primary=beta)
    assert error_of(alpha, *RESTART)["code"] == "PEER_TOO_OLD"
    assert starts(alpha, beta) == [1, 1]


@pytest.mark.slow
def test_pacemakers_volume_is_refused(small_pair):
    alpha = small_pair.alpha
    alpha.failover = ('engine = "pacemaker"',)
    alpha.write_config()
    alpha.start()
    assert error_of(alpha, *RESTART)["code"] == "WRONG_ENGINE"


@pytest.mark.slow
def test_a_cluster_changes_its_lease_and_a_setting_from_a_node_without_a_replica():
    with running_nodes(lease_s=2.0) as nodes:
        alpha, beta, gamma = nodes.all
        ctl(gamma, "create", "r0", "4MiB", "--nodes=alpha,beta")
        for node in nodes:
            node.failover = nodes.voters.options(3.0)
            node.write_config()
            ctl(node, "config", "reload")
        (note,) = ctl(gamma, "set", "r0", "export=any")["notes"]
        advised = note.partition("replctl ")[2].split()
        assert alpha.volume()["failover"]["lease_s"] == 2.0 * PATIENCE
        ctl(gamma, "node", "drain", "beta")
        follow(nodes, error_of(gamma, *advised)["next"])
        assert ctl(gamma, *advised)["restarted"] == ["alpha", "beta"]
        for node in (alpha, beta):
            assert node.volume()["failover"]["lease_s"] == 3.0 * PATIENCE
            assert node.volume()["forwarding"] and not node.status()["config"]["pending"]
        assert wait_healthy(gamma, "r0")["primary"] == "alpha"


@pytest.mark.slow
def test_a_replica_that_does_not_open_again_ends_the_restart():
    with running_nodes(2, lease_s=2.0) as nodes:
        alpha, beta = nodes.all
        entry = ctl(alpha, "create", "r0", "4MiB", "--nodes=alpha,beta")["entry"]
        control = Client(str(alpha.control))
        request = Restart(progress=control.run(Restart(), "r0")["progress"])
        assert control.run(request, "r0")["taken"]["node"] == "beta"
        wait_for(lambda: starts(beta) == [2])
        ctl(beta, "volume", "stop", "r0")
        Path(entry["backings"]["beta"]).unlink()
        error_of(beta, "volume", "start", "r0")
        with pytest.raises(ReplError) as raised:
            control.run(request, "r0")
        assert raised.value.code == "BACKING_MISSING"
        assert alpha.volume()["serving"] and starts(alpha) == [1]
        # No setting waits any more, but the repeated command must not hide that replica.
        (warning,) = ctl(alpha, *RESTART, "--pending")["warnings"]
        assert "does not exist" in warning


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_three_replicas_restart_under_a_writer_and_keep_their_roles():
    with running_nodes(lease_s=2.0) as nodes:
        roles = create_three(nodes, "r0")
        ledger = Ledger(1024, seed=1, block_bytes=4096)
        with writer(ledger, nodes) as client:
            client.wait_acknowledged(20)
            ctl(roles.follower, *RESTART, "--drop-clients")
            client.wait_acknowledged(20)
        assert starts(*roles) == [2, 2, 2]
        assert_no_error_reached(client)
        assert judge_three(nodes, "r0", ledger) == roles


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_holders_device_rides_through():
    with attaching_nodes(2) as nodes:
        alpha, beta = nodes.all
        nodes.start()
        wait_all_up(nodes.all)
        ctl(alpha, "create", "r0", "4MiB", "--nodes=alpha,beta")
        device = alpha.ctl_ok("attach", "r0", "--hold", *BY_FUSE).strip()
        with DeviceWriter(device, 1) as device_writer:
            device_writer.wait_acknowledged(BLOCKS)
            assert ctl(beta, *RESTART)["primary"] == "alpha"
            device_writer.wait_acknowledged()
        assert starts(alpha, beta) == [2, 2]
        device_writer.ledger.judge_file(Path(device))
        alpha.ctl_ok("detach", "r0")
        # The primary's own device could not follow a switch.
        alpha.ctl_ok("attach", "r0", *BY_FUSE)
        assert error_of(beta, *RESTART)["code"] == "DEVICE_IN_USE"
        assert starts(alpha, beta) == [2, 2]
        alpha.ctl_ok("detach", "r0")
