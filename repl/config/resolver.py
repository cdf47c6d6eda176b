"""Resolution of a configured address to socket addresses, for listening and connecting.

It calls the C library, not the event loop: uvloop's `getaddrinfo` drops the zone of a link-local
address.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from typing import NamedTuple

from repl.config.addresses import Address, numeric_host
from repl.system.background import in_thread


class Endpoint(NamedTuple):
    """A numeric TCP address. `scope_id` is the interface index of a link-local address, else 0."""

    host: str
    port: int
    scope_id: int = 0

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in self.host else socket.AF_INET

    @property
    def lacks_zone(self) -> bool:
        """Whether this is a link-local IPv6 address without an interface, which cannot be used."""
        is_ipv6 = self.family is socket.AF_INET6
        return is_ipv6 and not self.scope_id and ipaddress.ip_address(self.host).is_link_local

    @property
    def sockaddr(self) -> tuple[str, int] | tuple[str, int, int, int]:
        """The argument of `bind` and `sock_connect`. Raises OSError if the interface is gone."""
        if not self.scope_id:
            return self.host, self.port
        # uvloop reads the zone from the host only, and the socket module from the last field.
        return f"{self.host}%{socket.if_indextoname(self.scope_id)}", self.port, 0, self.scope_id

    def __str__(self) -> str:
        return str(Address(self.host, self.port))


class Resolver:
    """A resolver for one address. It repeats the lookup on each use, as the result may change."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self._known: list[Endpoint] = []
        self._lookup: asyncio.Future[list[Endpoint] | OSError] | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the name has never resolved, and a lookup is in progress."""
        return self._lookup is not None and not self._known

    async def resolve(self, timeout_s: float) -> list[Endpoint]:
        """Return the endpoints, at least one. Raises OSError.

        If the name service is down, or takes longer than `timeout_s`, return the last known
        endpoints. If none are known, wait without a limit. A lookup outlives a cancelled call and
        serves the next one, so a name service that is slower than the caller's timeout still works.
        """
        if numeric_host(self.address.host) is not None:
            found = _look_up(self.address)
        else:
            if self._lookup is None:
                self._lookup = in_thread(lambda: _look_up(self.address), "resolver")
            lookup = self._lookup
            await asyncio.wait([lookup], timeout=timeout_s if self._known else None)
            if not lookup.done():
                return self._known
            self._lookup = None
            found = lookup.result()
        if not isinstance(found, OSError):
            self._known = found
        elif found.errno != socket.EAI_AGAIN or not self._known:
            self._known = []
            raise found
        return self._known


def _look_up(address: Address) -> list[Endpoint] | OSError:
    """Call getaddrinfo(3), which may block. Return the endpoints, or an OSError with the cause."""
    host = address.host
    try:
        infos = socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM)
    except UnicodeError:
        return OSError(socket.EAI_NONAME, f"{host} is not a valid host name")
    except OSError as error:
        if zone := host.partition("%")[2]:
            return OSError(error.errno, f"there is no network interface {zone} for this address")
        return OSError(error.errno, f"{host} does not resolve ({error.strerror})")
    endpoints = []
    for *_, sockaddr in infos:
        # Convert an IPv4-mapped address to plain IPv4, which works under any IPv6 settings.
        number = numeric_host(str(sockaddr[0]).partition("%")[0])
        endpoints.append(Endpoint(str(number), int(sockaddr[1]), *sockaddr[3:]))
    return list(dict.fromkeys(endpoints))
