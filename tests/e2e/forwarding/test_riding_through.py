"""Clients keep their connections through switches, kills, restarts and failed disks."""

import json
import signal
import subprocess

import pytest

from tests.e2e.forwarding.riding import (
    ANY,
    HALVES,
    act,
    connected,
    forwarding,
    kill_and_take_over,
    riding,
    wait_route,
)
from tests.e2e.judging import assert_promises_kept
from tests.interop.targets import uri_with
from tests.support.certificates import make_certificates, make_client
from tests.support.daemon import MIB, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.ledger_client import judge_over_nbd

#: Each takes the role from alpha, by a switch or a kill in turn, and switches back.
ROUNDS = 6
#: For a client that writes while daemons start, or while a lease runs out.
LIGHT = {"paced": True, "depth": 4}


def test_client_on_the_secondary_writes_through_a_switch_and_a_kill(pair, ledger):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    with riding(beta, ledger) as client:
        with riding(alpha, ledger) as other:
            for primary in (beta, alpha):
                act(primary, "switch", to=primary.name)
                for each in (client, other):
                    each.wait_acknowledged(50)
        assert [each["route"] for each in forwarding(beta)["clients"]] == ["peer"]
        kill_and_take_over(pair, alpha)
    status = wait_route(beta, "here")
    assert status["forwarded_requests_total"] and status["replayed_requests_total"]
    alpha.start()
    # Judged through the secondary, so that the reads are forwarded too.
    assert_promises_kept(pair, alpha, ledger)


def qemu_io(node):
    """Start a qemu-io, which does not reconnect, that takes its commands from a pipe."""
    command = ["qemu-io", "-f", "raw", node.uri()]
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(command, text=True, **options)


@pytest.mark.slow
def test_libnbd_qemu_io_and_fio_ride_through_switches_and_kills(pair, ledger, tmp_path):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    # fio and qemu-io get alpha's half: its first 4 MiB, and 64 KiB a round after that.
    job = "--name=ride --ioengine=nbd --rw=randwrite --bs=4k --size=4M --iodepth=16 --time_based"
    verify = "--runtime=1h --verify=crc32c --verify_backlog=256 --verify_fatal=1 --rate_iops=2000"
    report = tmp_path / "fio.json"
    fio_command = ["fio", *job.split(), *verify.split(), f"--uri={beta.uri()}"]
    fio_command += ["--thread", "--output-format=json", f"--output={report}"]
    with (
        subprocess.Popen(fio_command, cwd=tmp_path) as fio,
        qemu_io(beta) as qemu,
        riding(beta, ledger, **LIGHT) as client,
    ):
        try:
            wait_for(lambda: beta.volume()["clients"] == 3, what="all clients are connected")
            for number in range(ROUNDS):
                place = f"-P {number + 1} {4 * MIB + (number << 16)} 64k"
                print(f"aio_write {place}", file=qemu.stdin, flush=True)
                if number % 2:
                    kill_and_take_over(pair, alpha)
                    alpha.start()
                else:
                    act(beta, "switch", to="beta")
                print(f"aio_flush\nread {place}", file=qemu.stdin, flush=True)
                client.wait_acknowledged(50)
                pair.wait_in_sync()
                act(alpha, "switch", to="alpha")
                client.wait_acknowledged(50)
            said, _ = qemu.communicate(timeout=60)
            assert fio.poll() is None
            fio.send_signal(signal.SIGINT)
            fio.wait(60)
        finally:
            fio.kill()
            qemu.kill()
    assert qemu.returncode == 0 and said.count("read 65536/65536") == ROUNDS, said
    assert "failed" not in said
    text = report.read_text()
    (result,) = json.loads(text[text.index("{") :])["jobs"]
    assert result["error"] == 0 and result["read"]["total_ios"] > 0
    assert forwarding(beta)["closed_total"] == {}
    # The ledger knows only its own half.
    handle = connected(beta.uri())
    handle.zero(len(HALVES["alpha"]) * 4096, 0)
    handle.shutdown()
    assert_promises_kept(pair, beta, ledger)


@pytest.mark.slow
@pytest.mark.parametrize("primary", ["alpha", "beta"])
def test_client_rides_through_restarts_of_the_other_node(pair, ledger, primary):
    primary = getattr(pair, primary)
    pair.start_in_sync(primary=primary)
    with riding(pair.other(primary), ledger) as client:
        for end in (primary.stop, primary.kill):
            end()
            primary.start()
            client.wait_acknowledged(50)
            # A new writer on the restarted node must not cost the old client its connection.
            with riding(primary, ledger):
                pair.wait_in_sync()
        primary.signal_worker(signal.SIGKILL)
        client.wait_acknowledged(200)
    assert_promises_kept(pair, primary, ledger)


@pytest.mark.slow
def test_client_on_the_primary_rides_through_restarts_of_the_secondary(pair, ledger):
    alpha, beta = pair.nodes
    pair.start_in_sync(primary=alpha)
    with riding(alpha, ledger, **LIGHT) as client:
        for end in (beta.stop, beta.kill):
            end()
            client.wait_acknowledged(50)
            with riding(alpha, ledger, region=HALVES["beta"], **LIGHT):
                beta.start()
            with riding(beta, ledger):
                pair.wait_in_sync()
    assert_promises_kept(pair, beta, ledger)


@pytest.mark.parametrize("kind", ["write", pytest.param("sync", marks=pytest.mark.slow)])
def test_clients_of_a_primary_whose_disk_fails_go_on_through_its_peer(pair, ledger, kind):
    alpha, beta = pair.nodes
    with FailingDisk.make(pair.folder / "disk") as disk:
        alpha.disk_folder = disk.mount
        alpha.write_config()
        try:
            pair.start_in_sync(primary=alpha)
            with riding(alpha, ledger), riding(beta, ledger):
                disk.fail(kind)
                alpha.wait_volume(lambda v: v["disk_state"] == "failed", "has failed")
                beta.wait_volume(lambda v: v["promotable"]["ok"], "holds the grant")
                act(beta, "promote")
            assert wait_route(alpha, "peer")["to"] == "beta"
            judge_over_nbd(ledger, alpha.uri())
            ledger.judge_file(beta.backing())
        finally:
            alpha.clean_up()


@pytest.mark.slow
def test_both_legs_are_encrypted(pair, tmp_path):
    certificates = make_certificates(tmp_path / "tls", "alpha", "beta")
    ann = make_client(certificates, "ann")
    for node in pair.nodes:
        node.tls_folder, node.nbd_options = certificates, ('tls = "required"',)
        node.write_config()
    pair.start_in_sync(primary=pair.alpha)
    handle = connected(uri_with(ann, pair.beta.tcp_uri()))
    assert handle.get_tls_negotiated()
    for number, primary in enumerate((pair.beta, pair.alpha), 1):
        data = bytes(range(number, number + 128)) * (5 * MIB // 128)
        handle.pwrite(data, MIB)
        act(primary, "switch", to=primary.name)
        assert handle.pread(len(data), MIB) == data
    assert forwarding(pair.beta)["route"] == "peer"


def ride_through_failover(lab, fault):
    old, ledger = lab.wait_ready(), lab.ledger
    new = lab.other(old)
    with riding(new, ledger, **LIGHT) as client:
        if fault == "power_off":
            lab.power_off(old)
            client.wait_acknowledged(100)
            lab.boot(old)
        else:
            # The old primary survives, and so do its clients.
            with riding(old, ledger, **LIGHT):
                getattr(lab, fault)(old)
                lab.wait_serving(among=[new])
                client.wait_acknowledged(100)
                lab.thaw(old) if fault == "freeze" else lab.mend()
    assert lab.assert_promises_kept() is new


@pytest.mark.slow
def test_clients_ride_through_automatic_failovers_from_a_frozen_and_a_dead_primary(make_lab):
    lab = make_lab((ANY,))
    lab.start()
    ride_through_failover(lab, "freeze")
    ride_through_failover(lab, "power_off")


@pytest.mark.slow
def test_clients_on_both_nodes_ride_through_a_cut_link_and_an_isolated_primary(make_lab):
    lab = make_lab((ANY,))
    lab.start()
    lab.wait_ready()
    with riding(lab.alpha, lab.ledger, **LIGHT) as client, riding(lab.beta, lab.ledger, **LIGHT):
        lab.cut_replication()
        wait_route(lab.beta, "waiting")
        client.wait_acknowledged(100)
        lab.mend()
    assert lab.assert_promises_kept() is lab.alpha
    ride_through_failover(lab, "isolate")
