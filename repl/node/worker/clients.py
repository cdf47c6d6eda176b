"""The state shared by one volume's NBD clients: limits, a memory budget and counters.

It also creates the `Connection` for a client that the supervisor has negotiated with. `Engine`
decides whether and when that client is served.
"""

from __future__ import annotations

import asyncio
import dataclasses
import socket
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from nbdserver.buffers import ByteBudget
from nbdserver.connection import Connection
from nbdserver.counters import TransmissionCounters
from nbdserver.export import Backend, ExportInfo, Writers
from nbdserver.limits import Limits, make
from nbdserver.terms import Terms
from repl.node.worker.stalled_clients import StalledClients

_COUNTERS: Final = tuple(field.name for field in dataclasses.fields(TransmissionCounters))


class Arrived(NamedTuple):
    """A negotiated client, as the supervisor passes it to the worker.

    `leftover` holds the bytes received after the handshake. For a TLS client, `sock` is the
    plaintext socket from the TLS proxy and `wire` is the client's own connection.
    """

    sock: socket.socket
    wire: socket.socket | None
    agreed: tuple[ExportInfo, Terms]
    leftover: bytes
    peer_name: str

    def close(self) -> None:
        """Close the sockets of a client that cannot be served."""
        self.sock.close()
        if self.wire is not None:
            self.wire.close()


class VolumeClients:
    """The shared state of one volume's clients.

    `limits` maps names from `nbdserver.limits` to values; missing ones get their defaults.
    `writers` is the volume's `writers` setting.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, limits: dict[str, float], writers: Writers = "many"
    ) -> None:
        self.writers = writers
        self.limits: Limits = make(limits)
        self._loop = loop
        self._budget = ByteBudget(self.limits.total_bytes)
        self._counters = TransmissionCounters()
        self._stalled = StalledClients()
        #: The number of clients refused because the `clients` limit was reached.
        self._over_limit = 0

    @property
    def can_multi_conn(self) -> bool:
        """Whether a client may spread its requests over several connections."""
        # This is safe because one process and one backing serve all of a volume's connections.
        return self.writers == "many"

    def connection(
        self, client: Arrived, backend: Backend, others: Collection[Connection]
    ) -> Connection | None:
        """Return an unstarted `Connection`. At the client limit, close `client` and return None."""
        if len(others) >= self.limits.clients:
            self._over_limit += 1
            client.close()
            return None
        export, terms = client.agreed
        return Connection(
            self._loop,
            client.sock,
            dataclasses.replace(export, writers=self.writers),
            backend,
            client.leftover,
            self.limits,
            client.peer_name,
            self._budget,
            terms,
            self._counters,
            client.wire,
        )

    def totals(self, living: Collection[Connection]) -> dict[str, Any]:
        """Return the counters, including those of open connections, and the bytes held now."""
        totals = self._counters.with_living(living)
        # Avoid `dataclasses.asdict`: this runs many times a second, and `asdict` took a third of
        # the time to build the whole status.
        return {name: getattr(totals, name) for name in _COUNTERS} | {
            "limits": dict(totals.limits),
            "over_limit": self._over_limit,
            "stalled_clients": self._stalled.count(living),
            "bytes_held": self._budget.used_bytes,
        }
