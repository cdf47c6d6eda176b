"""Which address a dialer tells as its own."""

import socket

import pytest

from repl.config.addresses import Address
from repl.link.origin import origin_on


@pytest.mark.parametrize(
    ("listen", "told"),
    [
        pytest.param("127.0.0.5", "127.0.0.5", id="an address of this machine"),
        pytest.param("192.0.2.77", "127.0.0.1", id="the address of the original"),
        pytest.param("::", "127.0.0.1", id="a wildcard"),
        pytest.param("alpha.example", "127.0.0.1", id="a name"),
    ],
)
def test_listen_address_is_told_only_if_the_machine_has_it(listen, told):
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        assert origin_on(sock, 7, Address(listen, 7790)).address == Address(told, 7790)
