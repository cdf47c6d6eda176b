"""`python -m nbdserver --listen` takes every form of address, in a network of its own."""

import contextlib
import socket
import subprocess
import sys

import pytest

from nbdserver.net.listeners import client_address, listen_on_tcp
from tests.nbdserver.own_network import own_network, run
from tests.nbdserver.raw_client import RawClient
from tests.nbdserver.serving import ROOT


@pytest.fixture(autouse=True)
def network():
    with own_network():
        run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
        for name in ("eth0", "eth1"):
            run("ip", "link", "set", name, "up")
        yield


@contextlib.contextmanager
def listening(disk, *addresses):
    """Yield the server's first line."""
    command = [sys.executable, "-m", "nbdserver", disk, *(f"--listen={a}" for a in addresses)]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as process:
        try:
            ready = process.stderr.readline()
            assert "ready" in ready, ready + process.stderr.read()
            yield ready
        finally:
            process.terminate()


def assert_served_at(*hosts):
    for host in hosts:
        with RawClient(socket.create_connection((host, 10809), timeout=20)) as client:
            assert client.go() > 0


@pytest.mark.parametrize(
    ("addresses", "hosts"),
    [
        (["[::]"], ["::1", "127.0.0.1"]),
        (["*:10809"], ["::1", "127.0.0.1"]),
        (["[::]", "0.0.0.0"], ["::1", "127.0.0.1"]),
        (["[::ffff:127.0.0.1]"], ["127.0.0.1"]),
    ],
    ids=["dual-stack", "star", "both-wildcards", "mapped"],
)
def test_wildcards_take_both_families(disk, addresses, hosts):
    with listening(disk, *addresses):
        assert_served_at(*hosts)


def test_addresses_that_appear_late_are_served(disk):
    with listening(disk, "10.9.0.1", "[fd00::1]", "[fe80::1%eth0]:10809") as ready:
        assert "nbd://[fe80::1%25eth0]:10809/" in ready
        run("ip", "address", "add", "10.9.0.1/24", "dev", "eth0")
        for address in ("fd00::1/64", "fe80::1/64"):
            run("ip", "address", "add", address, "dev", "eth0", "nodad")
        assert_served_at("10.9.0.1", "fd00::1", "fe80::1%eth0")


def test_name_is_served_although_one_of_its_addresses_is_missing(monkeypatch):
    hosts = ("fd00::1", "127.0.0.1", "::1")
    found = [socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0] for host in hosts]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(sock) for sock in listen_on_tcp("several", 0)]
        port = sockets[0].getsockname()[1]
        assert [sock.getsockname()[:2] for sock in sockets] == [(host, port) for host in hosts]


def test_dual_stack_names_ipv4_clients_plainly_and_leaves_a_taken_ipv4_port_alone():
    (both,) = listen_on_tcp("::", 10809, dual_stack=True)
    both.setblocking(True)
    with both, socket.create_connection(("127.0.0.1", 10809)), both.accept()[0] as accepted:
        assert client_address(accepted).startswith("127.0.0.1:")
    with socket.create_server(("127.0.0.1", 10810)):
        (only,) = listen_on_tcp("::", 10810, dual_stack=True)
        with only:
            assert only.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
