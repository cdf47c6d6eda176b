"""`replctl switch` between real daemons: on either node, refused, failed, raced and late."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS, Demote, Disconnect, Stop, Switch
from repl.messages.errors import ReplError
from repl.node.supervisor.workers.worker_process import STATUS_TIMEOUT_S
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import wait_for
from tests.support.etcd import Voters
from tests.support.lab import is_ready
from tests.support.ledger_client import LedgerClient
from tests.support.released import released_tree
from tests.support.services import outcome, scripted_pair, wait_services


def roles(pair):
    return [node.volume()["role"] for node in pair.nodes]


def switch(node, **arguments):
    """Switch through the control API; return the new primary's name, or the error's code."""
    try:
        return Client(str(node.control)).run(Switch(**arguments), "r0")["primary"]
    except ReplError as error:
        return error.code


def test_switch_works_from_either_node_under_load_and_refuses_before_it_changes_anything(
    small_pair, small_ledger
):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    pair.start_in_sync()
    assert switch(alpha, to="gamma") == "NO_SUCH_PEER"
    assert outcome(alpha, "switch", "r0", "--to", "beta")["former_primary"] is None
    assert outcome(alpha, "switch", "r0", "--to", "beta")["switched"] is False
    uris = [node.uri() for node in pair.nodes]
    with LedgerClient(small_ledger, uris, reconnect=True, flush_every=25) as client:
        client.wait_acknowledged(30)
        assert [switch(node) for node in pair.nodes] == ["DEMOTE_CLIENTS"] * 2
        assert client.connections == 1
        for typed_on, new in [(beta, alpha), (beta, beta), (alpha, alpha), (alpha, beta)]:
            assert switch(typed_on, drop_clients=True) == new.name
            assert new.volume()["serving"]
            client.wait_acknowledged(30)
    assert_no_error_reached(client)
    assert_promises_kept(pair, beta, small_ledger)
    Client(str(beta.control)).run(Disconnect(), "r0")
    assert switch(beta) == "PEER_NOT_IN_SYNC"
    assert roles(pair) == ["secondary", "primary"]


def test_services_move_with_the_volume_and_come_back_if_they_fail(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    on_alpha, on_beta = scripted_pair(pair, "a", "b")
    pair.start_in_sync()
    assert switch(alpha) == "alpha"
    assert on_alpha.take_calls() == ["start a", "start b"]

    on_beta.program.chmod(0o644)
    assert switch(beta) == "SERVICE_UNAVAILABLE"
    on_beta.program.chmod(0o755)
    assert on_alpha.calls() == []

    on_alpha.make("fail-stop-b")
    assert switch(alpha) == "SWITCH_FAILED"
    on_alpha.mend("fail-stop-b")
    assert (on_alpha.take_calls(), on_beta.calls()) == (["stop b", "start b"], [])

    on_beta.make("fail-start-b")
    assert switch(beta) == "SWITCH_FAILED"
    on_beta.mend("fail-start-b")
    assert on_beta.take_calls() == ["start a", "start b", "stop b", "stop a"]
    assert on_alpha.take_calls() == ["stop b", "stop a", "start a", "start b"]
    assert roles(pair) == ["primary", "secondary"]

    on_alpha.make("hang-stop-a")
    with ThreadPoolExecutor() as pool:
        first = pool.submit(switch, alpha)
        wait_for(lambda: "stop a" in on_alpha.calls())
        assert [switch(node) for node in pair.nodes] == ["VOLUME_BUSY"] * 2
        on_alpha.mend("hang-stop-a")
        assert first.result() == "beta"
    assert on_beta.take_calls() == ["start a", "start b"]

    Client(str(beta.control)).run(Demote(), "r0")
    assert (on_beta.calls(), roles(pair)) == (["stop b", "stop a"], ["secondary"] * 2)


def with_slow_worker(node, command):
    """Run a command while the worker is too slow for a status. Return "" or the error's code."""
    pid = node.signal_worker(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(Client(str(node.control)).run, command, "r0")
        time.sleep(1.5 * STATUS_TIMEOUT_S)
        os.kill(pid, signal.SIGCONT)
    return error.code if (error := running.exception()) else ""


def test_commands_wait_for_a_slow_worker_before_they_decide(small_pair, small_ledger):
    pair, alpha = small_pair, small_pair.alpha
    for node in pair.nodes:
        node.timeouts = {"peer_timeout_s": 30, "worker_timeout_s": 30}
        node.write_config()
    pair.start_in_sync(primary=alpha)
    with LedgerClient(small_ledger, [alpha.uri()]) as client:
        client.wait_acknowledged(5)
        assert with_slow_worker(alpha, Stop()) == "DEMOTE_CLIENTS"
        client.wait_acknowledged(5)
    alpha.wait_volume(lambda volume: not volume["clients"], "without clients")
    assert with_slow_worker(alpha, Switch()) == ""
    assert roles(pair) == ["secondary", "primary"]


@pytest.mark.slow
def test_node_that_was_frozen_does_not_act_on_an_old_switch(small_pair):
    pair = small_pair
    pair.start_in_sync(primary=pair.alpha)
    for sleeper in pair.nodes:
        sleeper.freeze()
        assert switch(pair.other(sleeper)) == "TIMED_OUT", sleeper.name
        sleeper.thaw()
        pair.wait_in_sync()
        assert roles(pair) == ["primary", "secondary"], sleeper.name
        assert all("SWITCH_STARTED" not in node.log_text() for node in pair.nodes), sleeper.name
    assert [switch(pair.beta), switch(pair.alpha)] == ["beta", "alpha"]


@pytest.mark.slow
def test_primary_keeps_the_volume_if_the_peer_dies_while_the_services_stop(small_pair):
    pair = small_pair
    on_alpha, _ = scripted_pair(pair, "a")
    pair.start_in_sync(primary=pair.alpha)
    wait_services(pair.alpha, "running")
    on_alpha.make("hang-stop-a")
    with ThreadPoolExecutor() as pool:
        switching = pool.submit(switch, pair.alpha)
        wait_for(lambda: "stop a" in on_alpha.calls())
        pair.beta.kill()
        on_alpha.mend("hang-stop-a")
        assert switching.result() == "SWITCH_FAILED"
    assert pair.alpha.volume()["services"]["state"] == "running"


@pytest.mark.slow
def test_switch_with_an_engine_works_also_while_it_is_paused(small_pair):
    pair = small_pair
    with Voters.make() as voters:
        voters.serve(pair, lease_s=2.0)
        _, on_beta = scripted_pair(pair, "a")
        pair.start()
        for verb in ("failover-resume", "failover-pause"):
            for node in pair.nodes:
                node.wait_volume(is_ready, "is ready")
            wait_services(pair.alpha, "running")
            Client(str(pair.alpha.control)).run(COMMANDS[verb](), "r0")
            on_beta.make("fail-start-a")
            assert switch(pair.beta) == "SWITCH_FAILED"
            assert roles(pair) == ["primary", "secondary"]
            on_beta.mend("fail-start-a")
            assert [switch(pair.alpha) for _ in range(4)] == ["beta", "alpha"] * 2


@pytest.mark.slow
def test_peer_of_the_last_release_is_refused(small_pair):
    pair = small_pair
    pair.beta.root = released_tree()
    pair.start_in_sync(primary=pair.alpha)
    assert switch(pair.alpha) == "PEER_TOO_OLD"
    assert roles(pair) == ["primary", "secondary"]
