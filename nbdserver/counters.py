"""Monotonic counters of client activity. They are only reported, and never affect behaviour.

A connection is added to the totals when it ends, so the totals cost nothing per request. To include
open connections, use `TransmissionCounters.with_living`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from nbdserver.limits import IN_HANDSHAKE, IN_TRANSMISSION


def none_of(limits: Iterable[str]) -> dict[str, int]:
    """Return a zeroed counter for each limit name."""
    return dict.fromkeys(limits, 0)


@dataclass(slots=True)
class HandshakeCounters:
    """Counters of the handshakes since the server started."""

    accepted: int = 0
    agreed: int = 0
    ended: int = 0  # disconnected or were refused, without a protocol violation
    dropped: int = 0  # violated the protocol or exceeded a per-client limit
    timed_out: int = 0
    over_limit: int = 0  # rejected because a server-wide limit was reached
    tls_refused: int = 0  # requested TLS but failed the TLS handshake
    encrypted: int = 0  # completed the TLS handshake, whatever happened afterwards
    tls_proxies_lost: int = 0  # TLS proxy processes that died, disconnecting their clients
    # How often each limit was hit, by limit name.
    limits: dict[str, int] = field(default_factory=lambda: none_of(IN_HANDSHAKE))

    def turned_away(self, limit: str) -> None:
        """Count a client that was closed or told to retry because of the server-wide `limit`."""
        self.over_limit += 1
        self.limits[limit] += 1


class End(Enum):
    """Why a connection in the transmission phase ended. The value is the counter's name."""

    FINISHED = "finished"  # sent NBD_CMD_DISC or half-closed, and got every reply
    HUNG_UP = "hung_up"  # a send or receive failed
    VIOLATION = "violations"  # sent data that cannot be parsed as requests
    STALLED = "stalled"  # held shared buffer memory without making progress
    IDLE = "idle"  # sent no request for `idle_s`
    FILE_FAILED = "file_failures"  # the file could not be read after the reply had begun
    ABANDONED = "abandoned"  # closed by the server, e.g. the export is no longer served
    BUG = "bugs"  # closed because of a bug in the server


class ConnectionCounters(Protocol):
    """The counters that one connection keeps, and that `TransmissionCounters` adds up."""

    requests: int
    errors: int
    bytes_read: int
    bytes_written: int
    limit_waits: int


@dataclass(slots=True)
class TransmissionCounters:
    """Counters of the transmission phase since the start: work done, and how connections ended."""

    connections: int = 0
    requests: int = 0
    errors: int = 0
    bytes_read: int = 0
    bytes_written: int = 0
    limit_waits: int = 0  # how often a limit paused reading from a client
    finished: int = 0
    hung_up: int = 0
    violations: int = 0
    stalled: int = 0
    idle: int = 0
    file_failures: int = 0
    abandoned: int = 0
    bugs: int = 0
    # How often each limit was hit, by limit name. A limit that pauses reading counts each pause.
    limits: dict[str, int] = field(default_factory=lambda: none_of(IN_TRANSMISSION))

    def ended(self, connection: ConnectionCounters, end: End) -> None:
        """Add a connection that ended."""
        self._add(connection)
        setattr(self, end.value, getattr(self, end.value) + 1)

    def with_living(self, connections: Iterable[ConnectionCounters]) -> TransmissionCounters:
        """Return a copy of the totals that also includes the given open connections."""
        total = dataclasses.replace(self)
        for connection in connections:
            total._add(connection)
        return total

    def _add(self, connection: ConnectionCounters) -> None:
        self.connections += 1
        self.requests += connection.requests
        self.errors += connection.errors
        self.bytes_read += connection.bytes_read
        self.bytes_written += connection.bytes_written
        self.limit_waits += connection.limit_waits
