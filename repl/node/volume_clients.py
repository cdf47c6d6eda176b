"""What the NBD clients of one volume share: limits, a budget of bytes, and what was counted.

Makes the connection of a client that the supervisor negotiated with. Whether and when it is served
is the engine's to say.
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
from repl.node.stalled_clients import StalledClients

_COUNTERS: Final = tuple(field.name for field in dataclasses.fields(TransmissionCounters))


class Arrived(NamedTuple):
    """A client as the supervisor hands it over. `leftover` was received beyond the handshake;
    `wire` is its own connection if `sock` is the plaintext of that."""

    sock: socket.socket
    wire: socket.socket | None
    agreed: tuple[ExportInfo, Terms]
    leftover: bytes
    peer_name: str

    def close(self) -> None:
        """It cannot be served."""
        self.sock.close()
        if self.wire is not None:
            self.wire.close()


class VolumeClients:
    """`limits` are values by their names (`nbdserver.limits`), defaults for those not given.
    `writers` is the volume's key of that name."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, limits: dict[str, float], writers: Writers = "many"
    ) -> None:
        self.writers = writers
        self.limits: Limits = make(limits)
        self._loop = loop
        self._budget = ByteBudget(self.limits.total_bytes)
        self._counters = TransmissionCounters()
        self._stalled = StalledClients()
        #: Turned away because as many as may be (`clients`) are attached.
        self._over_limit = 0

    @property
    def can_multi_conn(self) -> bool:
        """Whether a client may spread its requests over several connections."""
        # All connections of a volume meet in one process and one backing.
        return self.writers == "many"

    def connection(
        self, client: Arrived, backend: Backend, others: Collection[Connection]
    ) -> Connection | None:
        """The client's connection, not begun; None, and the client closed, at the limit."""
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
        """The counters with those of living connections, and what is held now."""
        totals = self._counters.with_living(living)
        # Asked for many times a second, and `dataclasses.asdict` took a third of the whole status.
        return {name: getattr(totals, name) for name in _COUNTERS} | {
            "limits": dict(totals.limits),
            "over_limit": self._over_limit,
            "stalled_clients": self._stalled.count(living),
            "bytes_held": self._budget.used_bytes,
        }
