"""What tells this machine from a clone of it: its hardware and its IP addresses."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import socket
import struct
from dataclasses import dataclass
from typing import Final

from repl.system.files import read_attribute

PRODUCT_ID_PATH: Final = "/sys/class/dmi/id/product_uuid"
INTERFACES_PATH: Final = "/sys/class/net"
_SIOCGIFHWADDR: Final = 0x8927
_ARPHRD_ETHER: Final = 1
#: `struct ifreq` with an Ethernet address: the interface's name, the type and the address.
_REQUEST: Final = struct.Struct("=16sH6s16x")
#: Connecting a UDP socket only looks the route up, so nothing is sent to this port.
_ANY_PORT: Final = 9


@dataclass(frozen=True, slots=True)
class Hardware:
    """The ids that a hypervisor makes anew for a clone, and that a reboot keeps."""

    #: The firmware's UUID. Empty if there is none, or if this user may not read it.
    product_id: str = ""
    #: The MAC addresses of the network cards, real or emulated. A container has none.
    cards: tuple[str, ...] = ()
    #: Without a card: those of the other interfaces. A container may get new ones at each start.
    interfaces: tuple[str, ...] = ()


def read_hardware() -> Hardware:
    """Return the ids of this machine, as this network namespace shows it."""
    product_id = read_attribute(PRODUCT_ID_PATH)
    addresses = _mac_addresses()
    cards = {address for name, address in addresses.items() if _is_card(name, address)}
    if cards:
        return Hardware(product_id, cards=tuple(sorted(cards)))
    return Hardware(product_id, interfaces=tuple(sorted(set(addresses.values()))))


def _mac_addresses() -> dict[str, str]:
    found = {}
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sock:
        for _index, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # the interface has gone meanwhile
                request = _REQUEST.pack(os.fsencode(name), 0, b"")
                _name, kind, address = _REQUEST.unpack(fcntl.ioctl(sock, _SIOCGIFHWADDR, request))
                if kind == _ARPHRD_ETHER and any(address):
                    found[name] = address.hex(":")
    return found


def _is_card(name: str, address: str) -> bool:
    # /sys may show another network namespace, with another interface of this name.
    is_same = read_attribute(f"{INTERFACES_PATH}/{name}/address") == address
    return is_same and os.path.exists(f"{INTERFACES_PATH}/{name}/device")


def has_host(host: str, scope_id: int = 0) -> bool:
    """Return whether this machine has a numeric IP address.

    A `bind` alone does not show that: it takes any address where `ip_nonlocal_bind` is set.
    """
    if ":" in host:
        # The kernel reaches an IPv6 address from that same address only if it is local.
        source = source_host(host, scope_id)
        return bool(source) and ipaddress.ip_address(source) == ipaddress.ip_address(host)
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((host, 0))
            sock.connect((host, _ANY_PORT))
    except OSError:
        return False
    return True


def source_host(host: str, scope_id: int = 0) -> str:
    """Return the address from which this machine reaches a numeric one, or "" without a route."""
    is_ipv6 = ":" in host
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect((host, _ANY_PORT, 0, scope_id) if is_ipv6 else (host, _ANY_PORT))
            return str(sock.getsockname()[0]).partition("%")[0]
    except OSError:
        return ""
