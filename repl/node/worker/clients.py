"""The state shared by one volume's NBD clients: limits, a memory budget, counters and events.

It also creates the `Connection` for a client that the supervisor has negotiated with. The data
path's `Clients` decides whether and when that client is served.
"""

from __future__ import annotations

import asyncio
import dataclasses
import socket
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import filterfalse
from typing import Final, NamedTuple, cast

from nbdserver.buffers import ByteBudget
from nbdserver.connection import Connection
from nbdserver.counters import TransmissionCounters
from nbdserver.export import Backend, ExportInfo, Writers
from nbdserver.latency import BOUNDS_S, Histogram, RequestLatency
from nbdserver.limits import Limits
from nbdserver.terms import Terms
from repl.api.schema import HistogramStatus, LatencyStatus, VolumeNbdStatus
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.latency import IS_MEASURED, ReplicaLatency
from repl.node.worker.slow_replicas import SlowReplicas
from repl.system.tls.stream import TlsSocket

_COUNTERS: Final = tuple(field.name for field in dataclasses.fields(TransmissionCounters))
#: A client is stalled when it has had requests in flight this long, and none has completed.
STALLED_S: Final = 5.0
#: The shortest time between two summary events for one volume.
INTERVAL_S: Final = 5.0
#: The most client names in one summary event.
NAMES_MAX: Final = 8


class NegotiatedClient(NamedTuple):
    """A negotiated client, as the supervisor passes it to the worker.

    `leftover` holds the bytes received after the handshake. For a TLS client, `sock` is the
    plaintext socket from the TLS proxy and `wire` is the client's own connection. If the worker
    itself decrypts, `tls` is the session on `sock`.
    """

    sock: socket.socket
    wire: socket.socket | None
    agreed: tuple[ExportInfo, Terms]
    leftover: bytes
    peer_name: str
    #: The client is a block device of `replctl`, which is never forwarded.
    primary_only: bool = True
    #: For a holder's device: its node and its ticket.
    holder: tuple[str, str] | None = None
    tls: TlsSocket | None = None

    def close(self) -> None:
        """Close the sockets of a client that cannot be served."""
        self.sock.close()
        if self.wire is not None:
            self.wire.close()


class VolumeClients:
    """The shared state of one volume's clients. `writers` is the volume's `writers` setting."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: Limits, writers: Writers) -> None:
        self.writers = writers
        self.limits = limits
        self._loop = loop
        self._budget = ByteBudget(self.limits.total_bytes)
        self._counters = TransmissionCounters()
        self._latency = RequestLatency()
        self.slow_replicas = SlowReplicas(self._latency)
        self._stalled = StalledClients()
        #: The number of clients refused because the `clients` limit was reached.
        self._over_limit = 0

    def set_limits(self, limits: Limits) -> None:
        """Change the limits. A connected client keeps those that apply to it alone."""
        self.limits = limits
        self._budget.limit_bytes = limits.total_bytes
        self._budget.give(0)  # a waiting client may fit now

    def release_memory(self) -> None:
        """Free the clients' unused buffers."""
        self._budget.release_memory()

    @property
    def can_multi_conn(self) -> bool:
        """Whether a client may spread its requests over several connections."""
        # This is safe because one process and one backing serve all of a volume's connections.
        return self.writers == "many"

    def connection(
        self, client: NegotiatedClient, backend: Backend, others: Collection[Connection]
    ) -> Connection | None:
        """Return an unstarted `Connection`. At the client limit, close `client` and return None."""
        if len(others) >= self.limits.clients:
            self._over_limit += 1
            client.close()
            return None
        export, terms = client.agreed
        # A device's write on a new connection must shut out the late ones of its former connection.
        writers = self.writers if client.holder is None else "one"
        connection = Connection(
            self._loop,
            client.sock,
            dataclasses.replace(export, writers=writers),
            backend,
            client.leftover,
            self.limits,
            client.peer_name,
            self._budget,
            terms,
            self._counters,
            client.wire,
            client.tls,
        )
        connection.latency = self._latency if IS_MEASURED else None
        return connection

    def latency(self, replicas: ReplicaLatency) -> LatencyStatus:
        """Return the histograms of the clients' requests, together with those of the replicas."""
        return {
            "clock_s": volume_now_s(),
            "bounds_s": BOUNDS_S,
            "read": _histogram(self._latency.read),
            "write": _histogram(self._latency.write),
            "flush": _histogram(self._latency.flush),
            "other": _histogram(self._latency.other),
            "peer": _histogram(replicas.peer),
            "sync": _histogram(replicas.sync),
        }

    def timed(self) -> tuple[int, float]:
        """Return the number of reads, writes and flushes so far, and the sum of their latencies."""
        kinds = (self._latency.read, self._latency.write, self._latency.flush)
        return sum(sum(each.counts()) for each in kinds), sum(each.sum_s for each in kinds)

    def totals(
        self,
        connections: Collection[Connection],
        snapshot_readers: Collection[Connection],
        is_limited: Callable[[Connection], bool],
    ) -> VolumeNbdStatus:
        """Return the counters, including those of open connections, and the bytes held now.

        A client for which `is_limited` is true waits for an I/O limit, and so is not stalled.
        """
        totals = self._counters.with_living([*connections, *snapshot_readers])
        # Avoid `dataclasses.asdict`: this runs many times a second, and `asdict` took a third of
        # the time to build the whole status.
        counters = cast(VolumeNbdStatus, {name: getattr(totals, name) for name in _COUNTERS})
        return counters | {
            "limits": dict(totals.limits),
            "over_limit": self._over_limit,
            "stalled_clients": self._stalled.count(filterfalse(is_limited, connections)),
            "bytes_held": self._budget.used_bytes,
        }


def _histogram(histogram: Histogram) -> HistogramStatus:
    return {"counts": histogram.counts(), "sum_s": histogram.sum_s}


class StalledClients:
    """Detects connected clients whose requests have stopped completing, as on a hung disk.

    It compares counters whenever the status is built, and so costs nothing per request.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        #: For each busy connection: its count of completed requests, and when that last changed.
        self._progress: dict[Connection, tuple[int, float]] = {}

    def count(self, connections: Iterable[Connection]) -> int:
        """Return how many of the connections are stalled. Call it about once a second."""
        now_s = self._clock()
        before, self._progress = self._progress, {}
        for connection in connections:
            if connection.requests_in_flight:
                completed = connection.requests - connection.requests_in_flight
                seen, since_s = before.get(connection, (completed, now_s))
                self._progress[connection] = (completed, since_s if seen == completed else now_s)
        return sum(now_s - since_s >= STALLED_S for _, since_s in self._progress.values())


class ClientTally:
    """Emits summary events, through `emit(text, fields)`, as clients connect and disconnect.

    A client that reconnects a hundred times a second causes one event every `INTERVAL_S`, with both
    counts. No event is emitted from the data path.
    """

    def __init__(self, emit: Callable[[str, dict[str, object]], None]) -> None:
        self._emit = emit
        self.attached_total = 0
        self._reported_attached = 0
        self._reported_detached = 0
        self._reported_s: float | None = None

    def count_attached(self) -> None:
        """Count a newly accepted client."""
        self.attached_total += 1

    def report(self, names: Sequence[str], now_s: float) -> None:
        """Emit an event if clients came or went, at most once per `INTERVAL_S`.

        `names` are the clients that are connected now.
        """
        detached_total = self.attached_total - len(names)
        came = self.attached_total - self._reported_attached
        went = detached_total - self._reported_detached
        if not (came or went):
            return
        if self._reported_s is not None and now_s - self._reported_s < INTERVAL_S:
            return
        self._reported_s = now_s
        self._reported_attached, self._reported_detached = self.attached_total, detached_total
        parts = [f"{came} attached"] if came else []
        parts += [f"{went} detached"] if went else []
        shown = [str(name) for name in names[:NAMES_MAX]]
        here = f": {', '.join(shown)}" if shown else ""
        more = ", …" if len(names) > NAMES_MAX else ""
        self._emit(
            f"clients: {' and '.join(parts)}; {len(names)} connected now{here}{more}",
            {"attached": came, "detached": went, "clients": len(names), "names": shown},
        )
