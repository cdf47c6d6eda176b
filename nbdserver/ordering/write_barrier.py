"""Protection of newer data from the late writes of an abandoned connection.

A client that gives up on a connection resends its unacknowledged writes on a new one and continues.
Its kernel may deliver the old connection's bytes minutes later, with the FIN only after them. The
barrier acts on each connection's first write (WRITE, WRITE_ZEROES or TRIM). So a client that only
reads never waits here and never affects another client.

With `writers = "many"`, two rules apply:

1. Before a first write starts, every other TCP connection is probed with keepalives. A connection
   that stays silent for `leave_s` is reset. The write waits for the outcome, and for the requests
   that a reset connection has in the backend. `_must_answer` decides when the write need not wait
   for a probe.
2. A keepalive does not show whether a client has closed its socket. So each other connection's next
   write is held until its client has acknowledged data that was sent after the new writer's first
   write arrived. If no reply is due, the first byte of the held write's reply is sent early; the
   code calls this a ping. An open socket acknowledges the byte. A closed socket responds with a
   reset, and the write is dropped.

With `writers = "one"`, nothing depends on the network. A connection's first write resets the
previous writer and waits for that writer's requests in the backend. A connection that is older than
the newest writer may keep reading, but is reset if it writes. The owner can put connections into
groups. Each group then has a writer of its own, and nothing orders the writes of different groups.

Everything here runs on the loop's thread. Once a connection has passed the barrier, it has no cost
per request.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass
from typing import Final

from nbdserver.connection import Connection
from nbdserver.logs import client_log
from nbdserver.net.tcp_progress import KEEPALIVE_AFTER_S, FastKeepalive, TcpProgress

#: The kernel does not signal TCP acknowledgements, so the barrier polls for them. The first
#: interval applies while a write is held, the second while only probes are pending.
POLL_HELD_S: Final = 0.005
POLL_PROBES_S: Final = 0.1
#: However short `leave_s` is, a client gets enough time to answer two keepalives.
PROBE_TIMEOUT_S_MIN: Final = 2.5 * KEEPALIVE_AFTER_S


@dataclass(slots=True)
class _Probe:
    """A keepalive probe, which succeeds once more than `received_segments` segments arrived."""

    keepalive: FastKeepalive
    received_segments: int
    deadline_s: float


@dataclass(slots=True, eq=False)
class _Client:
    """The barrier's state for one connection.

    The three `_at` fields are values of `WriteBarrier._sequence`, not times.
    """

    connection: Connection
    group: str
    began_at: int
    #: When its first write passed the barrier, and when its current hold began.
    wrote_at: int | None = None
    held_at: int = 0
    #: Its next write is held until the connection's `acknowledged_bytes` exceeds this.
    must_acknowledge_bytes: int | None = None
    #: The connection's `given_bytes` at the last ping.
    pinged_bytes: int = -1
    #: Set while its held write waits for the acknowledgement of a ping.
    ping_deadline_s: float | None = None


@dataclass(slots=True)
class _FirstWrite:
    """The clients that a new writer may have to wait for.

    `others` maps each to its TCP state when the write arrived, or to None if it is not probed.
    """

    others: dict[_Client, TcpProgress | None]
    leave_deadline_s: float


class WriteBarrier:
    """The write gate of all connections to one export."""

    def __init__(self, loop: asyncio.AbstractEventLoop, leave_s: float) -> None:
        self._loop = loop
        self._leave_s = leave_s
        self._probe_timeout_s = max(leave_s, PROBE_TIMEOUT_S_MIN)
        self._sequence = itertools.count(1)
        self._clients: dict[Connection, _Client] = {}
        #: Clients with a held write, oldest hold first. The value is None unless it is a first
        #: write.
        self._held: dict[_Client, _FirstWrite | None] = {}
        self._probes: dict[_Client, _Probe] = {}
        #: With `writers = "one"`: `began_at` of each group's newest writer, even after it has left.
        self._newest_writer_at: dict[str, int] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, connection: Connection, group: str = "") -> None:
        """Guard the writes of a connection that has not started yet."""
        self._clients[connection] = _Client(connection, group, next(self._sequence))
        connection.write_gate = self._on_write

    def remove(self, connection: Connection) -> None:
        """Forget a connection that is closed and has nothing in the backend."""
        client = self._clients.pop(connection)
        self._held.pop(client, None)
        self._probes.pop(client, None)

    def connections_of(self, group: str) -> set[Connection]:
        """Return the group's connections that are open, or have requests in the backend."""
        return {each.connection for each in self._clients.values() if each.group == group}

    def on_foreign_writer(self) -> None:
        """Apply rule 2, or evict the one writer, for a new writer on another server."""
        for client in list(self._clients.values()):
            connection = client.connection
            if connection.export.writers == "one":
                if client.wrote_at is not None:
                    _reset(client, "the export allows one writer, which is now on another server")
            elif connection.tcp_socket is not None:
                given_bytes = connection.tcp_progress().given_bytes
                client.must_acknowledge_bytes = max(client.must_acknowledge_bytes or 0, given_bytes)
                connection.write_gate = self._on_write

    def _on_write(self, connection: Connection) -> bool:
        """Return whether the write may start now.

        If it may not, either the connection has been reset, or a later poll releases the write or
        resets the connection.
        """
        client = self._clients[connection]
        client.held_at = next(self._sequence)
        first = None
        if client.wrote_at is None:
            one_writer = connection.export.writers == "one"
            first = self._evict_for(client) if one_writer else self._probe_others(client)
        if connection.closed:
            return False
        self._held[client] = first
        passed = self._try_to_pass(client)
        self._schedule_poll()
        return passed

    # One writer.

    def _evict_for(self, client: _Client) -> _FirstWrite:
        writers = [
            other
            for other in self._clients.values()
            if other.group == client.group and (other.wrote_at is not None or other in self._held)
        ]
        if client.began_at < self._newest_writer_at.get(client.group, 0):
            _reset(client, "the export allows one writer, and a newer connection has written")
        else:
            self._newest_writer_at[client.group] = client.began_at
            for other in writers:
                name = client.connection.peer_name
                _reset(other, f"the export allows one writer, which is now {name}")
        return _FirstWrite(dict.fromkeys(writers), self._loop.time() + self._leave_s)

    # Many writers.

    def _probe_others(self, client: _Client) -> _FirstWrite:
        others: dict[_Client, TcpProgress | None] = {}
        for other in self._clients.values():
            if other is client:
                continue
            others[other] = None
            sock = other.connection.tcp_socket
            if sock is None:
                continue
            others[other] = progress = other.connection.tcp_progress()
            probe = self._probes.get(other)
            if probe is None or probe.received_segments != progress.received_segments:
                keepalive = FastKeepalive(sock) if probe is None else probe.keepalive
                deadline_s = self._loop.time() + self._probe_timeout_s
                self._probes[other] = _Probe(keepalive, progress.received_segments, deadline_s)
        return _FirstWrite(others, self._loop.time() + self._leave_s)

    def _check_probe(self, client: _Client, probe: _Probe) -> None:
        if not client.connection.closed:
            now = client.connection.tcp_progress()
            if now.received_segments != probe.received_segments or now.waits_for_window:
                probe.keepalive.stop()
            elif self._loop.time() < probe.deadline_s:
                return
            else:
                self._reset_silent(client)
        self._probes.pop(client, None)

    def _reset_silent(self, client: _Client) -> None:
        reason = f"no response for {self._probe_timeout_s:g} s after a new client began to write"
        _reset(client, reason, "leave_s")

    def _try_to_pass(self, client: _Client) -> bool:
        """Release the client's hold if nothing blocks its write. Return whether it was released."""
        first = self._held[client]
        if first is not None:
            # Do not short-circuit: `_waits_for` also sends the pings, and each client needs its
            # own.
            waits = [self._waits_for(client, other, first) for other in first.others]
            if any(waits):
                return False
        if not self._has_proved_open(client):
            return False
        del self._held[client]
        client.must_acknowledge_bytes = client.ping_deadline_s = None
        client.connection.write_gate = None
        if first is not None:
            client.wrote_at = next(self._sequence)
            for other, then in first.others.items():
                if then is not None:
                    before = other.must_acknowledge_bytes or 0
                    other.must_acknowledge_bytes = max(before, then.given_bytes)
                    other.connection.write_gate = self._on_write
        return True

    def _waits_for(self, client: _Client, other: _Client, first: _FirstWrite) -> bool:
        """Return whether the first write of `client` still has to wait for `other`."""
        connection, then = other.connection, first.others[other]
        if connection.closed:
            return connection.requests_in_flight > 0
        if other.ping_deadline_s is not None and other.held_at < client.held_at:
            # Let the earlier held write go first. Overtaking it would require another ping of its
            # client, and a reply has only four bytes that can be sent early.
            return True
        if _is_finishing(other) and other.began_at < client.began_at:
            if self._loop.time() > first.leave_deadline_s:
                connection.abandon("it has disconnected and is delaying a new writer", "leave_s")
            return True
        if then is None:
            return False
        now = connection.tcp_progress()
        if now.acknowledged_bytes > then.given_bytes:
            return False
        if connection.requests_in_backend:
            # Ping the client: if it proves to be alive, its long request need not be waited for.
            _ping(other, now, then.given_bytes)
            return True
        silent = now.received_segments == then.received_segments and not now.waits_for_window
        return silent and _must_answer(other, then, client)

    def _has_proved_open(self, client: _Client) -> bool:
        """Return whether the client's socket was open after each newer writer's first write.

        Pings the client if there is no proof yet, and resets it if it has closed or stays silent.
        """
        connection, mark = client.connection, client.must_acknowledge_bytes
        if connection.closed or mark is None:
            return not connection.closed
        now = connection.tcp_progress()
        deadline_s = client.ping_deadline_s
        proved = now.acknowledged_bytes > mark
        if proved and deadline_s is None:
            return True
        # A socket that is shut down only for sending still acknowledges the ping. If the client did
        # that without NBD_CMD_DISC, treat it as having abandoned the connection.
        if now.broken or (connection.client_has_left and not connection.disconnect_asked):
            _reset(client, "it had closed, and its writes arrived after those of a newer client")
        elif proved:
            return True
        elif deadline_s is None:
            if _ping(client, now, mark):
                client.ping_deadline_s = self._loop.time() + self._probe_timeout_s
        elif self._loop.time() > deadline_s:
            self._reset_silent(client)
        return False

    def _schedule_poll(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._held or self._probes:
            delay_s = POLL_HELD_S if self._held else POLL_PROBES_S
            self._timer = self._loop.call_later(delay_s, self._poll)

    def _poll(self) -> None:
        try:
            for client, probe in list(self._probes.items()):
                self._check_probe(client, probe)
            for client in list(self._held):
                if client.connection.closed:
                    self._held.pop(client, None)
                elif self._try_to_pass(client):
                    client.connection.release_held()
        finally:  # a backend error must not leave the other clients held
            self._schedule_poll()


def _is_finishing(client: _Client) -> bool:
    """Return whether the client has left and its last requests are still being executed."""
    connection = client.connection
    if connection.holds_requests and not connection.requests_in_backend:
        return False
    return connection.may_still_act and connection.client_has_left


def _must_answer(other: _Client, then: TcpProgress, new: _Client) -> bool:
    """Return whether the writer `new` must wait until `other` has answered its probe.

    The kernel cannot probe a client within one second of that client's last segment. The new writer
    waits out that second only for an earlier writer that has just sent data. Waiting in every case
    would delay each connection of a multi-conn client. If a connection was closed meanwhile, rule 2
    in the module docstring covers it.
    """
    if then.unheard_s >= KEEPALIVE_AFTER_S:
        return True
    wrote_before = other.wrote_at is not None and other.wrote_at < new.began_at
    return wrote_before and then.silent_s < KEEPALIVE_AFTER_S


def _ping(client: _Client, now: TcpProgress, mark_bytes: int) -> bool:
    """Send one reply byte early, for the client to acknowledge. Return whether it was sent.

    Nothing is sent if data beyond `mark_bytes`, or an earlier ping, is already on its way.
    """
    # Over TLS, `given_bytes` grows only after the proxy has forwarded the last ping.
    if now.given_bytes > mark_bytes or now.unsent_bytes or client.pinged_bytes == now.given_bytes:
        return False
    if not client.connection.send_reply_byte_early():
        return False
    client.pinged_bytes = now.given_bytes
    return True


def _reset(client: _Client, reason: str, limit: str = "") -> None:
    if not client.connection.closed:
        client_log.warning("%s: reset: %s", client.connection.peer_name, reason)
        client.connection.reset(reason, limit)
