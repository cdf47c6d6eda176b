"""Ask the neighbours on a link whether an address is in use, and announce its new owner.

IPv4 uses the probes and announcements of RFC 5227. IPv6 uses the neighbour solicitations and
advertisements of RFC 4861, because the kernel's own duplicate address detection takes over a
second. Both need CAP_NET_RAW.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final

PROBES: Final = 3
PROBE_PAUSE_S: Final = 0.05
#: The most packets that are read after one probe, so that a flood cannot hold up the event loop.
PACKETS_MAX: Final = 256

_ETH_P_ARP: Final = 0x0806
_BROADCAST: Final = b"\xff" * 6
#: Ethernet, IPv4, their address lengths, and the operation "request".
_ARP_REQUEST: Final = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
_SOLICITATION, _ADVERTISEMENT = 135, 136
_SOURCE_MAC_OPTION, _TARGET_MAC_OPTION = b"\x01\x01", b"\x02\x01"
_OVERRIDE_FLAG: Final = 1 << 29
_ALL_NODES: Final = "ff02::1"
_SOLICITED_NODES: Final = IPv6Address("ff02::1:ff00:0").packed[:13]

Address = IPv4Address | IPv6Address


@dataclass(frozen=True, slots=True)
class Interface:
    """An Ethernet interface."""

    name: str
    index: int
    mac: bytes


async def find_owner(link: Interface, address: Address) -> str:
    """Return the neighbour that answers for `address`, or "". Raises OSError."""
    with _opened(link, address) as sock:
        for _ in range(PROBES):
            if isinstance(address, IPv4Address):
                _send_arp(sock, link, IPv4Address(0), address)
            else:
                packet = struct.pack("!B7x", _SOLICITATION) + address.packed
                group = str(IPv6Address(_SOLICITED_NODES + address.packed[13:]))
                sock.sendto(packet + _SOURCE_MAC_OPTION + link.mac, (group, 0, 0, link.index))
            await asyncio.sleep(PROBE_PAUSE_S)
            with suppress(BlockingIOError):
                for _ in range(PACKETS_MAX):
                    if owner := _owner_in(sock.recv(128), link, address):
                        return owner
    return ""


def announce(link: Interface, address: Address) -> None:
    """Tell all neighbours that `address` is on this interface now. Raises OSError."""
    with _opened(link, address) as sock:
        if isinstance(address, IPv4Address):
            _send_arp(sock, link, address, address)
        else:
            packet = struct.pack("!B3xI", _ADVERTISEMENT, _OVERRIDE_FLAG) + address.packed
            sock.bind((str(address), 0, 0, link.index))
            sock.sendto(packet + _TARGET_MAC_OPTION + link.mac, (_ALL_NODES, 0, 0, link.index))


@contextmanager
def _opened(link: Interface, address: Address) -> Iterator[socket.socket]:
    if isinstance(address, IPv4Address):
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.bind((link.name, _ETH_P_ARP))
            yield sock
        return
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with socket.socket(socket.AF_INET6, kind, socket.IPPROTO_ICMPV6) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, link.name.encode())
        # Receivers discard neighbour discovery with any other hop limit.
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        yield sock


def _send_arp(
    sock: socket.socket, link: Interface, sender: IPv4Address, target: IPv4Address
) -> None:
    packet = _ARP_REQUEST + link.mac + sender.packed + bytes(6) + target.packed
    sock.sendto(packet, (link.name, _ETH_P_ARP, 0, 0, _BROADCAST))


def _owner_in(packet: bytes, link: Interface, address: Address) -> str:
    """Return the sender of a packet that claims `address`, or ""."""
    if isinstance(address, IPv4Address):
        mac = packet[8:14]
        return mac.hex(":") if packet[14:18] == address.packed and mac != link.mac else ""
    if packet[:1] != bytes([_ADVERTISEMENT]) or packet[8:24] != address.packed:
        return ""
    return packet[26:32].hex(":") if packet[24:26] == _TARGET_MAC_OPTION else "a neighbour"
