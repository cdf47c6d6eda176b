"""Each form of TCP address works for listening and for peers, also when it appears late."""

import re
import shlex
from contextlib import contextmanager

import pytest

from tests.e2e.machines import two_machines
from tests.support.daemon import Place, wait_for
from tests.support.pair import Pair
from tests.support.probes import no_network_namespaces

NODE_PORT, NBD_PORT, METRICS_PORT = 7790, 10809, 9790
DEGRADED = 10


@contextmanager
def site():
    """Yield two machines, each with its own /etc/hosts and no DNS, and a stopped node on each."""
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    with two_machines() as machines:
        places = {name: Place(network_of_pid=machine.pid) for name, machine in machines.items()}
        with Pair.make(places=places, timeouts={"reconnect_backoff_max_s": 0.2}) as pair:
            for node in pair.nodes:
                machine = machines[node.name]
                machine.write_file("/etc/nsswitch.conf", "hosts: files\n")
                machine.write_file("/etc/host.conf", "multi on\n")
                command = machine.with_its_host_names(node.repld_command())
                node.repld_command = lambda command=command: command
            yield pair, machines


def configure(node, listen, peer):
    """Let all three listeners of the node use the host `listen`."""
    text = node.config_text()
    for old, new in (
        (node.peer_port, f'{listen}:{NODE_PORT}"\nmetrics = "{listen}:{METRICS_PORT}'),
        (node.nbd_port, f"{listen}:{NBD_PORT}"),
        (node.peer[1], f"{peer}:{NODE_PORT}"),
    ):
        text = text.replace(f"127.0.0.1:{old}", new)
    node.write_config(text)


def run(pair, machine, script):
    output = pair.folder / "said.txt"
    assert machine.run(script, output).returncode == 0, output.read_text()
    return True


def wait_answers(pair, machine, host):
    """Wait until the NBD and the metrics listener at `host` answer `machine`."""
    script = f"""
        exec 3<>/dev/tcp/{host}/{NBD_PORT} 4<>/dev/tcp/{host}/{METRICS_PORT}
        test "$(timeout 5 head -c 8 <&3)" = NBDMAGIC
        printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&4
        timeout 5 cat <&4 | grep '^repl_build_info'
    """
    # A connection that is begun while an IPv6 address is still tentative can hang for minutes.
    bounded = f"timeout 15 bash -euo pipefail -c {shlex.quote(script)}"
    wait_for(lambda: run(pair, machine, bounded), what=f"{host} answers")


def waiting(node):
    return [listener["setting"] for listener in node.status()["listeners"] if listener["waiting"]]


def codes(node):
    return re.findall(r"code=(ADDRESS_\w+)", node.log_text())


def test_link_local_address_that_comes_late_is_waited_for_and_shown():
    with site() as (pair, machines):
        configure(pair.alpha, "10.0.0.1", "[fe80::2%eth0]")
        configure(pair.beta, "[fe80::2%eth0]", "10.0.0.1")
        pair.start()
        assert len(waiting(pair.beta)) == 3
        wait_for(lambda: codes(pair.beta) == ["ADDRESS_WAITING"] * 3)
        checked = pair.beta.ctl("status", "--check")
        assert checked.returncode == DEGRADED and "fe80::2%eth0" in checked.stdout

        # The address is tentative at first, until duplicate address detection has ended.
        run(pair, machines["beta"], "ip address add fe80::2/64 dev eth0")
        pair.wait_in_sync()
        wait_answers(pair, machines["alpha"], "fe80::2%eth0")
        wait_for(lambda: codes(pair.beta)[3:] == ["ADDRESS_READY"] * 3)
        assert pair.beta.ctl("status", "--check").returncode == 0


@pytest.mark.slow
def test_name_is_followed_when_it_resolves_late_and_when_it_changes():
    def publish(*numbers):
        for machine in machines.values():
            machine.write_file("/etc/hosts", "".join(f"{n} db_2.test.\n" for n in numbers))

    with site() as (pair, machines):
        alpha, beta = machines["alpha"], machines["beta"]
        run(pair, alpha, "ip address add fd00::1/64 dev eth0 nodad")
        run(pair, beta, "ip address add fd00::2/64 dev eth0 nodad")
        configure(pair.alpha, "10.0.0.1", "db_2.test.")
        configure(pair.beta, "db_2.test.", "10.0.0.1")
        # Alpha starts first, because it does not dial once beta has reached it.
        pair.alpha.start()
        (first, *_) = wait_for(lambda: pair.alpha.events("PEER_UNREACHABLE"), what="alpha dials")
        assert first["cause"] == "LINK_ADDRESS"
        pair.alpha.wait_logged("db_2.test.")
        pair.beta.start()
        assert len(waiting(pair.beta)) == 3

        publish("10.0.0.9", "10.0.0.2", "fd00::2")
        pair.wait_in_sync()
        for host in ("10.0.0.2", "fd00::2"):
            wait_answers(pair, alpha, host)

        publish("10.0.0.3")
        wait_for(lambda: len(waiting(pair.beta)) == 3)
        run(pair, beta, "ip address add 10.0.0.3/24 dev eth0")
        wait_answers(pair, alpha, "10.0.0.3")
        wait_for(lambda: run(pair, beta, "test $(ss -Hltn | wc -l) = 3"), what="old sockets go")
        for verb in ("disconnect", "connect"):
            pair.alpha.ctl_ok(verb, "r0")
        pair.wait_in_sync()
        assert [node.stop() for node in pair.nodes] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listen", "peer", "reached_at"),
    [
        ("10.0.0.7", "10.0.0.7", ["10.0.0.7"]),
        ("[fd00::2]", "[fd00::2]", ["fd00::2"]),
        ("[::]", "10.0.0.7", ["10.0.0.7", "fd00::2"]),
        ("[::ffff:10.0.0.7]", "[::ffff:10.0.0.7]", ["10.0.0.7"]),
        ("[fe80::2%eth1]", "[fe80::2%eth1]", ["fe80::2%eth1"]),
    ],
    ids=["ipv4", "ipv6", "dual-stack", "mapped", "late-interface"],
)
def test_numeric_address_works_once_it_is_configured(listen, peer, reached_at):
    with site() as (pair, machines):
        alpha, beta = machines["alpha"], machines["beta"]
        for machine in (alpha, beta):
            run(pair, machine, "echo 1 >/proc/sys/net/ipv6/bindv6only")
        configure(pair.alpha, "10.0.0.1", peer)
        configure(pair.beta, listen, "10.0.0.1")
        pair.start()
        assert bool(waiting(pair.beta)) == (listen != "[::]")
        for machine, last in ((alpha, 1), (beta, 2)):
            script = f"""
                ip link set eth0 down; ip link set eth0 name eth1; ip link set eth1 up
                ip address add fd00::{last}/64 dev eth1; ip address add fe80::{last}/64 dev eth1
            """
            run(pair, machine, script)
        run(pair, beta, "ip address add 10.0.0.7/24 dev eth1")
        pair.wait_in_sync()
        for host in reached_at:
            wait_answers(pair, alpha, host)
        assert not waiting(pair.beta)
        if listen != "[::]":
            run(pair, beta, "ip address flush dev eth1")
            wait_for(lambda: len(waiting(pair.beta)) == 3, what="the loss is noticed")
