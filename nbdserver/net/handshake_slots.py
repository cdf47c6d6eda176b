"""Handshake slots: the choice of which client to evict when all slots are taken.

This module only decides; the caller closes the connection. Clients are grouped by origin: the IPv4
address, the IPv6 /64 (which one machine can have to itself), or the process for a Unix socket.

When all slots are taken, evict the oldest client of the origin that holds the most slots. Silent
handshakes then cannot lock out other origins, and a flood from one origin evicts only its own
connections.

There is one exception. If the newcomer's origin is among those with the most slots, and the client
to evict is younger than `HANDSHAKE_GRACE_S`, the newcomer is rejected instead. A well-behaved
client finishes its handshake in that time, so an older handshake is presumed abandoned.
"""

from __future__ import annotations

import ipaddress
from typing import Final, Generic, TypeVar

#: The time in which a normal handshake completes. A slower one may continue until its slot is
#: needed.
HANDSHAKE_GRACE_S: Final = 1.0

Client = TypeVar("Client")


class HandshakeSlots(Generic[Client]):
    """The clients that hold a handshake slot: at most `limit`, unless `reenter` added more."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        #: Maps each origin to its clients and their arrival times. Empty origins are removed.
        self._origins: dict[str, dict[Client, float]] = {}
        self._origin_of: dict[Client, str] = {}

    def __len__(self) -> int:
        return len(self._origin_of)

    def enter(self, client: Client, origin: str, now_s: float) -> Client | None:
        """Add a new client. Return the client to evict, which may be the new one, or None."""
        self.reenter(client, origin, now_s)
        if len(self) <= self.limit:
            return None
        most = max(map(len, self._origins.values()))
        largest = (clients for clients in self._origins.values() if len(clients) == most)
        oldest = (min(clients.items(), key=_arrived_s) for clients in largest)
        evicted, arrived_s = min(oldest, key=_arrived_s)
        if len(self._origins[origin]) == most and now_s - arrived_s < HANDSHAKE_GRACE_S:
            evicted = client
        self.leave(evicted)
        return evicted

    def reenter(self, client: Client, origin: str, now_s: float) -> None:
        """Give `client` a slot regardless of the limit, unless it already has one."""
        if client in self._origin_of:
            return
        self._origins.setdefault(origin, {})[client] = now_s
        self._origin_of[client] = origin

    def leave(self, client: Client) -> None:
        """Free the slot of `client`, if it has one."""
        origin = self._origin_of.pop(client, None)
        if origin is None:
            return
        clients = self._origins[origin]
        del clients[client]
        if not clients:
            del self._origins[origin]


def _arrived_s(one: tuple[Client, float]) -> float:
    return one[1]


def origin_of(host: str) -> str:
    """Return the origin of a numeric IP address. Any other text is its own origin."""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is None:
        return str(ipaddress.ip_network((address, 64), strict=False))
    return str(getattr(address, "ipv4_mapped", None) or address)
