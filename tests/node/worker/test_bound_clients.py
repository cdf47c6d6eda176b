"""Which clients a failover would leave behind."""

import socket
from types import SimpleNamespace

import pytest

from repl.node.worker.bound_clients import are_any_bound

LOCAL = SimpleNamespace(peer_name="unix pid 7", tcp_socket=None)


def services(*addresses, has_device=False):
    return SimpleNamespace(service_addresses=addresses, has_service_device=has_device)


@pytest.fixture
def remote():
    """A client that has connected to the address 127.0.0.9."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.9", 0))
        yield SimpleNamespace(peer_name="127.0.0.1:4000", tcp_socket=sock)


def test_a_client_of_a_service_address_comes_along(remote):
    assert not are_any_bound([remote], services("127.0.0.9"))


def test_a_client_of_the_nodes_own_address_is_bound_despite_a_service_address(remote):
    assert are_any_bound([remote], services("127.0.0.10"))


def test_a_holder_finds_the_new_primary_by_itself(remote):
    remote.peer_name = "holder delta"
    assert not are_any_bound([remote], services())


@pytest.mark.parametrize(
    ("count", "has_device", "is_bound"), [(1, True, False), (2, True, True), (1, False, True)]
)
def test_of_the_local_clients_only_a_services_device_comes_along(count, has_device, is_bound):
    assert are_any_bound([LOCAL] * count, services(has_device=has_device)) == is_bound
