"""What a dialer tells about itself, by which its peer can tell it from a copy of its machine."""

from __future__ import annotations

import os
import secrets
import socket
from dataclasses import dataclass
from functools import cache
from typing import Any

from repl.config.addresses import Address, numeric_host
from repl.system.machine import has_host


@dataclass(frozen=True, slots=True)
class Origin:
    """One start of a daemon, and its place on the network."""

    #: A random number that the supervisor draws at its start. It is never 0.
    run_id: int
    #: The numeric address of its peer port, as its own machine sees it. NAT does not change it.
    address: Address


def run_id() -> int:
    """Return the run id of this process. Only the supervisor calls this, and tells its workers."""
    return _run_id_of(os.getpid())


@cache
def _run_id_of(_pid: int) -> int:
    return secrets.randbits(63) or 1


def origin_on(sock: socket.socket, own_run_id: int, listen: Address | None) -> Origin:
    """Return this node's origin for a connected socket. Raises OSError.

    A copy of a machine has the original's `listen`, so that counts only if the address is here.
    """
    port = 0 if listen is None else listen.port
    if listen is not None and not listen.is_wildcard and is_own_host(listen.host):
        return Origin(own_run_id, Address(plain_host(listen.host), port))
    return Origin(own_run_id, Address(plain_host(sock.getsockname()[0]), port))


def is_own_host(host: str) -> bool:
    """Return whether `host` is a numeric address of this machine."""
    number = numeric_host(host.partition("%")[0])
    if number is None:
        return False
    if number.version == 6 and number.is_link_local:
        return any(has_host(str(number), index) for index, _name in socket.if_nameindex())
    return has_host(str(number))


def plain_host(host: str) -> str:
    """Return a numeric address in its usual spelling: without a zone, and IPv4 if it is mapped."""
    return str(numeric_host(host.partition("%")[0]) or host)


def address_of(sockaddr: Any) -> Address:
    """Return the address in a result of `accept` or `getpeername`."""
    return Address(plain_host(str(sockaddr[0])), int(sockaddr[1]))
