"""The inputs of `standing.judge`: `STATE_DIR/machine.json`, and the facts. All functions block."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path
from typing import Final

from repl.cluster.catalogue.model import encoding
from repl.cluster.setup import description, files
from repl.cluster.setup.description import Machine
from repl.cluster.setup.standing import Facts, Home
from repl.config.addresses import Address, numeric_host
from repl.config.settings import Config
from repl.system import machine
from repl.system.files import replace_file

FILE_NAME: Final = "machine.json"
FORMAT_VERSION: Final = 1


def path_of(config: Config) -> Path:
    return Path(config.node.state_dir, FILE_NAME)


def load(config: Config) -> Home | None:
    """Return the node's record. None if it is missing or damaged, or if the node was renamed."""
    try:
        home = encoding.decode(Home, path_of(config).read_bytes().decode("latin-1"), FORMAT_VERSION)
    except (OSError, encoding.Unreadable):
        return None
    return home if home.node == config.node.name else None


def save(config: Config, home: Home) -> None:
    """Replace the record durably. Raises OSError."""
    replace_file(path_of(config), encoding.encode(home, FORMAT_VERSION).encode(), 0o600)


def address_of(config: Config) -> Address | None:
    """Return where the other nodes connect, if the configuration says so."""
    address = config.main_address
    return None if address is None or address.is_wildcard else address


def joined_as(config: Config) -> Machine | None:
    """Return the node as its bundle describes it, if `cluster join` has installed one."""
    path = Path(config.file).with_name(Path(files.DESCRIPTION).name)
    with contextlib.suppress(OSError, ValueError):
        cluster, _name = description.decode(path.read_bytes())
        return cluster.machine(config.node.name)
    return None


def is_here(address: Address) -> bool:
    """Return whether this machine has an address. It may wait for the name service."""
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return False
    for *_, sockaddr in found:
        number = numeric_host(str(sockaddr[0]).partition("%")[0])
        # /etc/hosts often gives a machine's own name a loopback address, also on its clone.
        if number is None or (number.is_loopback and not address.is_loopback):
            continue
        scope_id = sockaddr[3] if len(sockaddr) == 4 else 0
        if machine.has_host(str(number), scope_id):
            return True
    return False


def read_facts(config: Config, home: Home | None, has_address: bool) -> Facts:
    """Return the facts. `has_address` is the result of `is_here` for the configured address."""
    address = address_of(config)
    joined = joined_as(config)
    former_source = numeric_host(home.source_host) if home else None
    return Facts(
        address="" if address is None else str(address),
        has_address=has_address,
        hardware=machine.read_hardware(),
        source_host=_source_host(_others(config)),
        has_former_source=former_source is not None and machine.has_host(str(former_source)),
        assignment="" if joined is None else joined.address,
        installation_id=joined.voter_id if joined and machine.has_host(joined.address) else "",
    )


def source_host_by_name(config: Config) -> str:
    """Return `Facts.source_host` by the others' names. It may wait for the name service."""
    for other in _others(config):
        with contextlib.suppress(OSError, UnicodeError):
            found = socket.getaddrinfo(other.host, other.port, type=socket.SOCK_STREAM)
            if source := _source_host([Address(str(each[4][0]), other.port) for each in found]):
                return source
    return ""


def _others(config: Config) -> list[Address]:
    others = [address for peer in config.peers.values() for address in peer.addresses]
    return others + [endpoint.address for endpoint in config.failover.endpoints]


def _source_host(others: list[Address]) -> str:
    for other in others:
        if numeric_host(other.host) is None or other.is_loopback or "%" in other.host:
            continue
        if source := machine.source_host(other.host):
            return source
    return ""
