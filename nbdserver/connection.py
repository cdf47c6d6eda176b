"""One client in the transmission phase: a non-blocking socket, a RequestReader and a Backend.

Each wake-up runs one turn: receive once, parse every complete request, call `backend.submit` once,
and send the replies queued meanwhile. The code uses only the loop's reader and writer callbacks,
with no coroutines, tasks or futures, so it behaves the same on asyncio and uvloop.

A connection never blocks. It stops reading when its limits on requests in flight, unsent replies or
receive buffers are reached. Neither a client's fault nor a server bug hit while serving that client
affects another connection.

Replies that arrive after the close are discarded. `on_idle` fires after the last of them, so the
owner can wait until no request of this client can take effect any more.

Everything here runs on the event loop thread.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import select
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from struct import Struct
from typing import Final, cast

from nbdserver.buffers import CHUNK_BYTES, ByteBudget, Chunk, ChunkPool
from nbdserver.counters import End, TransmissionCounters
from nbdserver.errors import ClientError, ClientStalled, LocalError
from nbdserver.export import Backend, ExportInfo
from nbdserver.latency import RequestLatency
from nbdserver.limits import Limits
from nbdserver.linux import calls
from nbdserver.logs import client_log, log
from nbdserver.net.readiness import has_hung_up, is_ready
from nbdserver.net.sendfile import FILE_DATA_TURN_BYTES_MAX, FileData, FileFailed
from nbdserver.net.tcp_progress import TcpProgress, progress_of
from nbdserver.net.tls_session import TlsSession
from nbdserver.net.watchdog import Watchdog
from nbdserver.protocol import NBD_CMD_READ, NBD_CMD_TRIM, NBD_CMD_WRITE, NBD_CMD_WRITE_ZEROES
from nbdserver.requests import Data, Extents, Part, Request, Responder
from nbdserver.terms import ReplyStyle, Terms
from nbdserver.transmission import ExtendedRequestReader, RequestReader
from nbdserver.wire.replies import ExtendedReplies, ReplyQueue, StructuredReplies

_WRITING: Final = frozenset((NBD_CMD_WRITE, NBD_CMD_WRITE_ZEROES, NBD_CMD_TRIM))
_READERS: Final[Mapping[ReplyStyle, type[RequestReader]]] = {
    ReplyStyle.SIMPLE: RequestReader,
    ReplyStyle.STRUCTURED: RequestReader,
    ReplyStyle.EXTENDED: ExtendedRequestReader,
}
_QUEUES: Final[Mapping[ReplyStyle, type[ReplyQueue]]] = {
    ReplyStyle.SIMPLE: ReplyQueue,
    ReplyStyle.STRUCTURED: StructuredReplies,
    ReplyStyle.EXTENDED: ExtendedReplies,
}

DISCARD_AT_CLOSE_BYTES: Final = 64 << 10  # read and discarded before closing
#: Linux's SO_MEMINFO, which the socket module does not export. The first two fields of its result
#: are the bytes used in the receive buffer and that buffer's size. The other fields are skipped.
_SO_MEMINFO: Final = 55
_MEMINFO: Final = Struct("=II28x")

#: struct linger: on, 0 seconds. The last close of the socket then sends a reset.
_RESET_ON_CLOSE: Final = Struct("ii").pack(1, 0)


class State(Enum):
    """A connection's state: OPEN reads and replies, FINISHING only replies, CLOSED does neither."""

    OPEN = auto()
    FINISHING = auto()
    CLOSED = auto()


class Connection(Responder):
    """A client's connection to `export`. It owns `sock` and `wire`, and closes them.

    `leftover` is the data received after the end of the handshake, and is consumed first. If a TLS
    proxy decrypts the client's data into `sock`, `wire` is the client's own socket, where a
    disconnect shows first. If this process decrypts, `tls` is the session on `sock`, which must
    not block.

    `on_idle` is called once, when the connection is closed and none of its requests is in flight.

    While `write_gate` is set, it is called before a turn that changes data goes to the backend. If
    it returns False, that turn and all later ones are held until `release_held` or the close.

    If `latency` is set before the connection starts, it counts each request that gets a reply.
    """

    __slots__ = (
        "_backend",
        "_backend_failed",
        "_bare_fd",
        "_budget",
        "_carried_bytes",
        "_charged_bytes",
        "_closed",
        "_continue_scheduled",
        "_counters",
        "_descriptor",
        "_held",
        "_hidden_input_scheduled",
        "_idle_watchdog",
        "_in_budget_queue",
        "_in_flight_requests_max",
        "_in_turn",
        "_is_input_lent",
        "_leftover",
        "_limits",
        "_loop",
        "_payload_watchdog",
        "_pool",
        "_read_bytes_in_flight",
        "_reader",
        "_reading",
        "_replies",
        "_reply_watchdog",
        "_sock",
        "_state",
        "_unsent_bytes_max",
        "_wire",
        "_writing",
        "bytes_in_flight",
        "bytes_read",
        "bytes_received",
        "bytes_written",
        "divert",
        "errors",
        "export",
        "latency",
        "limit_waits",
        "on_idle",
        "reply_style",
        "requests",
        "requests_in_flight",
        "tls",
        "write_gate",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        export: ExportInfo,
        backend: Backend[Connection],
        leftover: bytes = b"",
        limits: Limits | None = None,
        peer_name: str = "client",
        budget: ByteBudget | None = None,
        terms: Terms | None = None,
        counters: TransmissionCounters | None = None,
        wire: socket.socket | None = None,
        tls: TlsSession | None = None,
    ) -> None:
        terms = terms or Terms()
        super().__init__(peer_name, tells_holes=terms.style is not ReplyStyle.SIMPLE)
        self._loop = loop
        self.tls = tls
        #: What carries the plaintext.
        self._sock = sock if tls is None else cast(socket.socket, tls)
        #: The client's own socket. Without TLS it is `_sock`.
        self._wire = sock if wire is None else wire
        self._descriptor = sock.fileno()
        #: The descriptor while it may be used past the socket's methods, which cost more; else -1.
        self._bare_fd = self._descriptor if type(self._sock) is socket.socket else -1
        self._hidden_input_scheduled = False
        self._is_input_lent = False
        self._leftover = leftover
        self._replies = _QUEUES[terms.style]()
        self._reading = self._writing = self._closed = False
        self._budget = budget or ByteBudget()
        self._charged_bytes = 0
        self._counters = counters
        self._read_bytes_in_flight = 0
        #: The part of `bytes_in_flight` that a carrier holds.
        self._carried_bytes = 0
        self.requests_in_flight = 0
        self.bytes_in_flight = 0
        self.bytes_received = 0
        self.errors = 0
        self.limit_waits = 0
        self.export = export
        self.on_idle: Callable[[Connection], None] | None = None
        self.write_gate: Callable[[Connection], bool] | None = None
        self.latency: RequestLatency | None = None
        #: Called when the socket is readable. True means that a carrier looks after it.
        self.divert: Callable[[Connection], bool] | None = None
        self.reply_style = terms.style
        self._held: list[Request] = []
        self.requests = 0
        self.bytes_read = self.bytes_written = 0
        self._backend = backend
        self._limits = limits or Limits()
        self._in_flight_requests_max = self._limits.in_flight_requests
        self._pool = ChunkPool(
            self._budget, self._limits.buffer_bytes, self._limits.spare_buffer_bytes
        )
        self._reader = _READERS[terms.style](export, self._pool, self, terms)
        self._state = State.OPEN
        self._backend_failed = self._in_turn = False
        self._continue_scheduled = self._in_budget_queue = False
        self._payload_watchdog = self._stall_watchdog(
            "payload_stall_s", self._payload_progress, "sending a payload"
        )
        self._reply_watchdog = self._stall_watchdog(
            "reply_stall_s", self._reply_progress, "reading its replies"
        )
        self._idle_watchdog = Watchdog(loop, self._limits.idle_s, self._progress, self._on_unused)

    def enlarge(self, size_bytes: int) -> None:
        """Accept requests up to this size, if it is larger. The client is not told."""
        if size_bytes > self.export.size_bytes:
            self.export = dataclasses.replace(self.export, size_bytes=size_bytes)
            self._reader.set_export(self.export)

    # State, as the owner and the barriers see it.

    @property
    def state(self) -> State:
        """The connection's lifecycle state."""
        return self._state

    @property
    def may_still_act(self) -> bool:
        """Whether a request of this client is in the backend or may still reach it."""
        if self._state is State.OPEN:
            return True
        unparsed = bool(self._leftover) or self._reader.stopped_early
        return self.requests_in_flight > 0 or (not self._closed and unparsed)

    @property
    def client_has_left(self) -> bool:
        """Whether the client will send nothing more, even if some of its data is still unread."""
        return self._state is not State.OPEN or self._has_peer_closed()

    @property
    def disconnect_asked(self) -> bool:
        """Whether the client's NBD_CMD_DISC has been read."""
        return self._reader.disconnect_asked

    @property
    def holds_requests(self) -> bool:
        """Whether `write_gate` keeps requests from the backend."""
        return bool(self._held)

    @property
    def requests_in_backend(self) -> int:
        """The requests in flight that are not held."""
        return self.requests_in_flight - len(self._held)

    @property
    def unsent_bytes(self) -> int:
        """The bytes of queued replies that the socket has not accepted yet."""
        return self._replies.unsent_bytes

    @property
    def tcp_socket(self) -> socket.socket | None:
        """The client's own socket if it is TCP and not yet closed locally, else None."""
        return self._wire if self._is_tcp() and self._wire.fileno() >= 0 else None

    def tcp_progress(self) -> TcpProgress:
        """Return the kernel's transfer counters for the client's own socket, which must be TCP."""
        # Prefer `_wire`: the TLS proxy between it and `_sock` may be stalled.
        return progress_of(self._wire)

    def is_being_heard(self, quiet_s: float) -> bool:
        """Return whether more data from a TCP client may be in transit, with a FIN behind it.

        That is possible if the socket has unread data, or if data arrived less than `quiet_s` ago.
        Returns False if a disconnect would be seen at once anyway (`_is_close_visible`).
        """
        if self._is_close_visible() or not self._is_tcp():
            return False
        if self._unread_fraction() > 0:
            return True
        # If the client has sent no request yet, its latest data was only the handshake.
        has_input = self._has_hidden_input() or is_ready(self._descriptor, select.POLLIN)
        asked = self.bytes_received > 0 or has_input
        return asked and self.tcp_progress().silent_s < quiet_s

    @property
    def may_hide_its_end(self) -> bool:
        """Whether a closed receive window may be holding back the client's FIN.

        If so, the server cannot see a disconnect until it has read more of the client's data.
        """
        # Linux never closes the window before half of the receive buffer is used. With the large
        # segments of a loopback interface, it does so soon after that.
        return not self._is_close_visible() and self._unread_fraction() > 0.5

    def _is_close_visible(self) -> bool:
        """Return whether the connection is closed, or a disconnect would be seen at once."""
        return self._closed or self._is_send_buffer_full()

    # Commands of the owner and the barriers.

    def start(self) -> None:
        """Start serving the client."""
        if self._closed:
            return
        if self.tls is None:
            self._sock.setblocking(False)
        if self._limits.idle_s:
            self._idle_watchdog.start()
        if self._leftover:
            self._schedule_continue()
        else:
            self._resume_reading()
            self._watch_hidden_input()

    def sources(self) -> dict[int, Callable[[], bool]]:
        """Return the descriptor and its turn, for an owner that polls beside the event loop.

        The turn returns False if the next one needs the event loop.
        """
        return {self._descriptor: self._polled}

    def _polled(self) -> bool:
        if self._reading:
            self._on_readable()
        return self._reading and not (self._writing or self._hidden_input_scheduled)

    def finish(self) -> None:
        """Stop reading, reply to the requests already received, then close."""
        if self._state is State.OPEN:
            self._state = State.FINISHING
            self._pause_reading()
            self._close_if_finished()

    def reset(self, reason: str, limit: str = "") -> None:
        """Close like `abandon`, but with a TCP reset, so that the kernel keeps no state or data."""
        if self.tcp_socket is not None:
            self._wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        self.abandon(reason, limit)

    def release_held(self) -> None:
        """Submit the requests that `write_gate` has held."""
        try:
            self._submit_held()
            self._send_replies()
        except Exception as bug:  # a server bug: close only this client
            self._on_bug(bug)

    def set_backlogged(self, is_backlogged: bool) -> None:
        """While set, take a further request only when none is in flight.

        A backend that holds requests back can thus leave the rest in the client's socket. When it
        is cleared, reading continues with the next reply.
        """
        self._in_flight_requests_max = 1 if is_backlogged else self._limits.in_flight_requests

    def send_reply_byte_early(self) -> bool:
        """Send a byte of the next reply now, for the client's TCP to acknowledge.

        Needs a request in flight. Returns False if replies are already queued, if all bytes of the
        reply's magic number have been sent, or if the socket is full or has failed.
        """
        assert self.requests_in_flight
        try:
            is_sent = self._replies.send_byte_early(self._sock)
        except OSError as error:
            self._on_socket_error("sending", error)
            return False
        if is_sent and self._has_backlog():
            self._send()
        return is_sent

    # For a carrier: other code that serves requests between the turns, and sends whole replies.

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._descriptor

    @property
    def takes_whole_replies(self) -> bool:
        """Whether a carrier's replies can still reach the client."""
        return not (self._closed or self._replies.has_early_bytes)

    @property
    def sends_directly(self) -> bool:
        """Whether nothing is queued that a carrier's replies would run into."""
        return not (self._replies.pieces or self._has_backlog())

    @property
    def free_requests(self) -> int:
        """How many more requests may be in flight."""
        return self._in_flight_requests_max - self.requests_in_flight

    @property
    def free_bytes(self) -> int:
        """How many more bytes of this client may be in flight. It can be negative."""
        return self._limits.in_flight_bytes - self.bytes_in_flight

    @property
    def shared_free_bytes(self) -> int:
        """The same for all clients together."""
        budget = self._budget
        if budget.contended:
            # What a carrier's requests release is for the clients that wait, not for its next ones.
            return -budget.used_bytes
        return budget.free_bytes(self._pool)

    def reclaim_memory(self) -> None:
        """Free all clients' unused buffers, because a carrier lacks `shared_free_bytes`."""
        self._budget.reclaim_unused()

    @property
    def may_lend_input(self) -> bool:
        """Whether a carrier may read the socket: a request begins next, and no limit is near."""
        if not self._reading or (self._bare_fd < 0 and self.tls is None) or self.divert is None:
            return False
        if self._leftover or self._reader.in_mid_request or self._held:
            return False
        if self.tls is not None and self.tls.is_flooded:
            return False
        return self.sends_directly and not self._replies.has_early_bytes

    def lend_input(self) -> bytes:
        """Return what is received and not parsed, which is nothing at the start of a request."""
        self._is_input_lent = True
        return b""

    def watch_input(self, is_watched: bool) -> None:
        """Let the event loop ignore input that a carrier cannot take yet, or watch it again."""
        if not self._reading:
            return
        if is_watched:
            self._loop.add_reader(self._descriptor, self._on_readable)
        else:
            self._loop.remove_reader(self._descriptor)

    def return_input(self, received: bytes) -> None:
        """Serve the requests in what a carrier has received and left."""
        self._is_input_lent = False
        self._watch_hidden_input()
        if not received or self._state is not State.OPEN:
            return
        self.bytes_received -= len(received)  # they are counted again
        self._leftover = received
        if self._reading:
            self._on_readable()
        else:
            self._schedule_continue()

    def on_carried(
        self,
        in_flight: int,
        requests: int,
        read_bytes: int,
        written_bytes: int,
        received_bytes: int,
    ) -> None:
        """Add to the counters. `in_flight` is the change of the requests that a carrier holds."""
        self.requests += requests
        self.requests_in_flight += in_flight
        self.bytes_read += read_bytes
        self.bytes_written += written_bytes
        self.bytes_received += received_bytes

    def queue_carried(self, replies: Sequence[Data]) -> None:
        """Queue what the socket has not accepted from a carrier. `charge_carried` must follow."""
        if not self._closed:
            self._replies.add_encoded(replies)

    def charge_carried(self, change_bytes: int) -> None:
        """Count a change of the bytes that a carrier's requests read or write, and its replies."""
        self._carried_bytes += change_bytes
        self.bytes_in_flight += change_bytes
        if not self._closed:
            self._update_charge()

    def after_carrier(self) -> None:
        """Do what may follow from the calls above: send, read again, or end."""
        if not self._closed:
            if not (self.sends_directly and self._reading):
                self.send_replies()
        elif not self.requests_in_flight:
            self._notify_idle()

    def on_carrier_error(self, error: OSError) -> None:
        """Close for an error of the socket that a carrier has met."""
        self._on_socket_error("serving", error)

    def adopt(self, request: Request, age_s: float) -> None:
        """Take over a request that a carrier has counted. It needs a reply like any other."""
        request.arrived_s = time.monotonic() - age_s
        if request.command == NBD_CMD_WRITE:
            self._carried_bytes -= request.length
            # Its payload is in no chunk, and stays in memory even after a close.
            self._budget.force(request.length)
        elif request.command == NBD_CMD_READ:
            self._carried_bytes -= request.length
            self._read_bytes_in_flight += request.length
        if not self._closed:
            self._update_charge()

    def resubmit(self, requests: list[Request]) -> None:
        """Serve adopted requests that have had no effect yet, as if they had just arrived."""
        if self._closed:
            for request in requests:
                self._complete(request)
        elif requests:
            self._pass_gate(requests)
            self.send_replies()

    # The `Responder` interface, which is documented there.

    @property
    def closed(self) -> bool:
        return self._closed

    def reply(
        self,
        request: Request,
        error: int = 0,
        data: Data | Sequence[Data] | None = None,
        hold: Chunk | None = None,
        text: str = "",
        at: int | None = None,
    ) -> None:
        if request.connection is not self:
            raise LocalError("a second reply to a request, or a reply on the wrong connection")
        try:
            if self._closed or error:
                if hold is not None:
                    hold.release()
                if error:
                    self.errors += 1
                    if not self._closed:
                        self._replies.add_error(request, error, text, at)
            elif request.command == NBD_CMD_READ:
                self._replies.add_data(request, data, hold)
            else:
                self._replies.add_success(request)
        finally:
            self._complete(request)

    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        if requests[first].connection is not self:
            raise LocalError("a second reply to a request, or a reply on the wrong connection")
        replies, closed = self._replies, self._closed
        for index in range(first, len(requests)):
            request = requests[index]
            if request.connection is not self:
                return index
            if not closed:
                replies.add_success(request)
            self._complete(request)
        return len(requests)

    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        if request.connection is not self:
            raise LocalError("a second reply to a request, or a reply on the wrong connection")
        try:
            if not self._closed:
                self._replies.add_parts(request, parts, hold)
            elif hold is not None:
                hold.release()
        finally:
            self._complete(request)

    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        if request.connection is not self:
            raise LocalError("a second reply to a request, or a reply on the wrong connection")
        try:
            if not self._closed:
                self._replies.add_status(request, statuses)
        finally:
            self._complete(request)

    def sends_at_once(self, length: int) -> bool:
        if self._writing or self.tls is not None:  # sendfile would bypass the encryption
            return False
        return self._replies.unsent_bytes + length <= FILE_DATA_TURN_BYTES_MAX

    def reply_file(self, request: Request, data: FileData) -> None:
        if request.connection is not self or self._writing:
            raise LocalError("a second reply, a reply on the wrong connection, or a full socket")
        assert self.tls is None, "sendfile would bypass the encryption"
        try:
            if not self._closed:
                self._replies.add_file(request, data)
        finally:
            self._complete(request)

    def send_replies(self) -> None:
        try:
            self._send_replies()
        except Exception as bug:  # a server bug: close only this client
            self._on_bug(bug)

    def abandon(self, reason: str = "abandoned", limit: str = "") -> None:
        if limit and not self._closed:
            self._count_limit(limit)
        self._close(reason, End.ABANDONED)

    def fail(self, bug: Exception, requests: Sequence[Request] = ()) -> None:
        log.error("%s: closed after an internal error", self.peer_name, exc_info=bug)
        self._close(f"internal error: {bug}", End.BUG)
        for request in requests:
            self._complete(request)

    # Accounting of requests in flight and of limits.

    def _complete(self, request: Request) -> None:
        """Take `request` out of flight, because it has its reply or will never get one."""
        request.connection = None
        self.requests_in_flight -= 1
        if self.latency is not None and not self._closed:
            self.latency.on_replied(request)
        if request.payload is not None:
            self.bytes_in_flight -= request.length
            if request.chunk is not None:
                request.chunk.release()
            else:
                self._budget.give(request.length)  # see `adopt`
        elif request.command == NBD_CMD_READ:
            self.bytes_in_flight -= request.length
            self._read_bytes_in_flight -= request.length
        if self._closed and not self.requests_in_flight:
            self._notify_idle()

    def _update_charge(self) -> None:
        """Charge the shared budget for READs in flight, carried requests and unsent replies."""
        held = self._read_bytes_in_flight + self._carried_bytes + self._replies.unsent_bytes
        change = held - self._charged_bytes
        self._charged_bytes = held
        if change > 0:
            self._budget.force(change)
        elif change:
            self._budget.give(-change)

    def _count_pause(self, limit: str) -> None:
        """Count that reading from the client is paused by the limit named `limit`."""
        self.limit_waits += 1
        self._count_limit(limit)

    def _count_limit(self, limit: str) -> None:
        if self._counters is not None:
            self._counters.limits[limit] += 1

    # Receiving.

    def _on_readable(self) -> None:
        """Run one turn. The event loop calls this when the socket is readable."""
        if self.divert is not None and not self._leftover and self.divert(self):
            return
        try:
            self._receive()
        except Exception as bug:  # a server bug: close only this client
            self._on_bug(bug)

    def _has_hidden_input(self) -> bool:
        """Return whether TLS holds input, for which the socket will not become readable."""
        return self.tls is not None and self.tls.pending

    def _watch_hidden_input(self) -> None:
        """Run turns for as long as there is such input, as the event loop does for the socket."""
        if not self._hidden_input_scheduled and self._has_hidden_input():
            self._hidden_input_scheduled = True
            self._loop.call_soon(self._on_hidden_input)

    def _on_hidden_input(self) -> None:
        self._hidden_input_scheduled = False
        if self._reading and not self._is_input_lent:
            self._on_readable()
            self._watch_hidden_input()

    def _on_bug(self, bug: Exception) -> None:
        """Handle an unexpected exception by closing this connection.

        An exception from the backend is re-raised instead, for the backend's owner to handle.
        """
        if self._backend_failed:
            raise bug
        self.fail(bug)

    def _receive(self) -> None:
        buffer, start, end = self._reader.room_in_chunk()
        if buffer is None:
            self._wait_for_buffer()
            return
        try:
            if self._bare_fd >= 0 and not self._leftover:
                count = calls.receive_into(self._bare_fd, start, end, buffer)
            else:
                count = self._receive_into(buffer[start:end])
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self._on_socket_error("receiving", error)
            return
        if not count:
            self._on_end_of_stream()
            return
        self.bytes_received += count
        self._reader.received(count)
        self._turn()

    def _receive_into(self, buffer: memoryview) -> int:
        """Receive into `buffer` and return the byte count, which is 0 at the end of the stream.

        Raises BlockingIOError if no data is available, and other OSErrors if the socket failed.
        """
        if not self._leftover:
            return self._sock.recv_into(buffer)
        count = min(len(self._leftover), len(buffer))
        buffer[:count] = self._leftover[:count]
        self._leftover = self._leftover[count:]
        return count

    def _turn(self) -> None:
        """Parse the buffered requests, submit them, and send the replies that are ready."""
        reader = self._reader
        # Even if the shared budget is exhausted, each client may have `CHUNK_BYTES` of READs.
        read_bytes_max = max(self._budget.free_bytes(self._pool), CHUNK_BYTES - self._charged_bytes)
        try:
            requests = reader.take_requests(
                self._in_flight_requests_max - self.requests_in_flight,
                self._limits.in_flight_bytes - self.bytes_in_flight,
                read_bytes_max,
            )
        except ClientError as error:
            self._drop(error)
            return
        refusals = reader.refusals
        progressed = bool(requests or refusals)
        if refusals:
            self._reply_to_refused()
        if requests:
            self._submit(requests)
        if self._replies.pieces and not self._writing:
            self._send()
        if self._closed:
            return
        if reader.disconnect_asked:
            self._leftover = b""
            self.finish()
        else:
            self._choose_next_step(progressed)
        if self._state is State.FINISHING:
            self._close_if_finished()

    def _reply_to_refused(self) -> None:
        refusals, replies = self._reader.refusals, self._replies
        self.requests += len(refusals)
        for request, fault in refusals:
            if fault.error:
                self.errors += 1
                replies.add_error(request, fault.error, fault.text, fault.offset)
            else:
                replies.add_success(request)
        refusals.clear()

    def _submit(self, requests: list[Request]) -> None:
        reader = self._reader
        read_bytes = reader.taken_read_bytes
        if self.latency is not None:
            self.latency.on_arrived(requests)
        self.requests += len(requests)
        self.requests_in_flight += len(requests)
        self.bytes_in_flight += reader.taken_bytes
        self.bytes_read += read_bytes
        self.bytes_written += reader.taken_bytes - read_bytes
        if read_bytes:
            self._read_bytes_in_flight += read_bytes
            self._update_charge()
        self._pass_gate(requests)

    def _pass_gate(self, requests: list[Request]) -> None:
        gate = self.write_gate
        if gate is None:
            self._submit_to_backend(requests)
        elif self._held:
            self._held += requests
        else:
            self._held = requests
            if not _changes_data(requests) or gate(self):
                self._submit_held()

    def _submit_held(self) -> None:
        requests, self._held = self._held, []
        if requests:
            self._submit_to_backend(requests)

    def _submit_to_backend(self, requests: list[Request]) -> None:
        self._in_turn = True
        try:
            self._backend.submit(self, requests)
        except BaseException:
            # The backend has a bug, and it is unknown which requests it accepted. Close without
            # replying, so that the client resends them on another connection. The exception
            # propagates to the event loop.
            self._backend_failed = True
            self._close("the backend failed", End.BUG)
            raise
        finally:
            self._in_turn = False

    def _choose_next_step(self, progressed: bool) -> None:
        """Choose the next step: read more, parse buffered data, or wait for a limit to clear."""
        if self._closed:
            return
        reader, budget = self._reader, self._budget
        if self._writing:
            # Replies to BLOCK_STATUS and to refused requests were not charged in advance.
            self._update_charge()
        blocked = (
            (self.requests_in_flight >= self._in_flight_requests_max and "in_flight_requests")
            or (self.bytes_in_flight >= self._limits.in_flight_bytes and "in_flight_bytes")
            or (self._replies.unsent_bytes > self._limits.unsent_bytes and "unsent_bytes")
            or (self._writing and budget.used_bytes > budget.limit_bytes and "total_bytes")
        )
        if reader.stopped_early or blocked or self._leftover:
            self._pause_reading()
            if blocked:
                self._count_pause(blocked)
                return
            if progressed or (self._leftover and not reader.stopped_early):
                self._schedule_continue()
                return
            # The next request would exceed a byte limit, together with those in flight.
            self._count_pause("total_bytes" if reader.stopped_by_reads else "in_flight_bytes")
            if not self.requests_in_flight and not self._replies.pieces:
                self._wait_for_budget()
        elif self._state is State.OPEN:
            if not self._reading:
                self._resume_reading()
            if self.tls is not None:
                self._watch_hidden_input()
            if reader.waits_for_large_payload:
                self._payload_watchdog.start()

    def _schedule_continue(self) -> None:
        if not self._continue_scheduled and not self._closed:
            self._continue_scheduled = True
            self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        """Resume where a limit stopped the last turn. The event loop calls this."""
        try:
            self._resume_turn()
        except Exception as bug:  # a server bug: close only this client
            self._on_bug(bug)

    def _resume_turn(self) -> None:
        self._continue_scheduled = False
        if self._closed:
            return
        self._pool.on_return = None
        waited, self._in_budget_queue = self._in_budget_queue, False
        if self._reader.stopped_early:
            self._turn()
        elif self._leftover:
            self._receive()
        elif waited and self._state is State.OPEN and self._reader.room() is None:
            self._wait_for_buffer()
        else:
            self._choose_next_step(progressed=True)
        if waited and not self._in_budget_queue:
            self._budget.served(self._pool)

    def _wait_for_buffer(self) -> None:
        """Pause reading until a chunk of this pool returns or the shared budget has free bytes."""
        self._pause_reading()
        self._count_pause(self._pool.short_of)
        self._pool.on_return = self._schedule_continue
        if self._pool.short_of == "total_bytes":
            self._wait_for_budget()

    def _wait_for_budget(self) -> None:
        self._in_budget_queue = True
        self._budget.wait(self._pool, self._schedule_continue)

    def _resume_reading(self) -> None:
        self._reading = True
        self._loop.add_reader(self._descriptor, self._on_readable)

    def _pause_reading(self) -> None:
        if self._reading:
            self._reading = False
            self._loop.remove_reader(self._descriptor)

    # Stall and idle timeouts.

    def _stall_watchdog(self, limit: str, progress: Callable[[], object], doing: str) -> Watchdog:
        period_s = getattr(self._limits, limit)

        def end() -> None:
            self._count_limit(limit)
            self._drop(ClientStalled(f"stalled while {doing} for {period_s:g} s"), End.STALLED)

        return Watchdog(self._loop, period_s, progress, end)

    def _on_unused(self) -> None:
        self._count_limit("idle_s")
        self._close("idle", End.IDLE)

    def _payload_progress(self) -> object | None:
        if not self._reader.waits_for_large_payload:
            return None
        # While reading is paused, the client cannot be blamed. A new object counts as progress.
        return self._budget.steps(self.bytes_received) if self._reading else object()

    def _reply_progress(self) -> object | None:
        if not self._writing:
            return None
        # A client may read its replies slowly as long as no other client waits for the budget.
        return self._budget.steps(self._replies.sent_bytes) if self._budget.contended else object()

    def _progress(self) -> object:
        return (
            object() if self.requests_in_flight or not self.sends_directly else self.bytes_received
        )

    # Sending.

    def _has_backlog(self) -> bool:
        """Return whether TLS holds replies that have left the queue, and not reached the socket."""
        return self.tls is not None and self.tls.backlog

    def _send_replies(self) -> None:
        if self.latency is not None:
            self.latency.on_replies_sent()
        if self._closed:
            return
        if (self._replies.pieces or self._has_backlog()) and not self._writing:
            self._send()
        if self._in_turn:
            return
        if not self._reading:
            self._choose_next_step(progressed=True)
        if self._state is State.FINISHING:
            self._close_if_finished()

    def _send(self) -> None:
        try:
            if self._send_queued():
                self._reply_watchdog.start()
        except FileFailed as error:  # the reply has begun, so it is too late to send an error
            log.error(
                "%s: closed: the data for a READ cannot be read: %s", self.peer_name, error.strerror
            )
            self._close(f"reading failed: {error.strerror}", End.FILE_FAILED)
        except OSError as error:
            self._on_socket_error("sending", error)
        else:
            if self._charged_bytes or self._replies.pieces:
                self._update_charge()

    def _send_queued(self) -> bool:
        """Send replies until the queue is empty or the socket is full. Raises OSError.

        If replies remain, the loop calls `_on_writable` later. Returns True if this call registered
        that callback.
        """
        replies = self._replies
        tls = self.tls
        if tls is not None:
            tls.flush()
        replies.send_to(self._sock, self._bare_fd)
        if replies.pieces or (tls is not None and tls.backlog):
            if not self._writing:
                self._writing = True
                self._loop.add_writer(self._descriptor, self._on_writable)
                return True
        elif self._writing:
            self._writing = False
            self._loop.remove_writer(self._descriptor)
        return False

    def _on_writable(self) -> None:
        """Send more replies. The event loop calls this when the socket is writable."""
        try:
            self._send()
            if not self._reading:
                self._choose_next_step(progressed=True)
            if self._state is State.FINISHING:
                self._close_if_finished()
        except Exception as bug:  # a server bug: close only this client
            self._on_bug(bug)

    # Queries of the socket.

    def _has_peer_closed(self) -> bool:
        """Return whether the client has closed or half-closed, even if unread data remains."""
        # The TLS proxy may still be relaying the data of a client that has disconnected.
        return has_hung_up(self._descriptor) or has_hung_up(self._wire.fileno())

    def _is_send_buffer_full(self) -> bool:
        """Return whether the send buffer of the client's socket is full of replies.

        A client that closes with unread replies sends a reset, which the server sees at once. If
        the buffer has free space, the client may have read everything and closed without a reset.
        """
        return not is_ready(self._wire.fileno(), select.POLLOUT)

    def _unread_fraction(self) -> float:
        """Return the fraction of the TCP receive buffer that unread data occupies.

        Returns 0 for a Unix socket, where unread data never hides that the client has closed.
        """
        if not self._is_tcp():
            return 0.0
        held, capacity = _MEMINFO.unpack(
            self._wire.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
        )
        return float(held / capacity)

    def _is_tcp(self) -> bool:
        return self._wire.family in (socket.AF_INET, socket.AF_INET6)

    # Closing.

    def _on_end_of_stream(self) -> None:
        if self._reader.in_mid_request:
            client_log.info(
                "%s: disconnected in the middle of a request, which is discarded", self.peer_name
            )
        self.finish()

    def _close_if_finished(self) -> None:
        if (
            self._closed
            or self.requests_in_flight
            or not self.sends_directly
            or self._leftover
            or self._reader.stopped_early
        ):
            return
        self._shut_down()
        self._close("finished", End.FINISHED)

    def _on_socket_error(self, what: str, error: OSError) -> None:
        if error.errno == errno.ETIMEDOUT:
            # The kernel gave up because the client acknowledged nothing for `half_open_s`.
            self._count_limit("half_open_s")
        self._close(f"{what} failed: {error.strerror}", End.HUNG_UP)

    def _drop(self, error: ClientError, end: End = End.VIOLATION) -> None:
        client_log.warning("%s: dropped: %s", self.peer_name, error)
        self._close(str(error), end)

    def _shut_down(self) -> None:
        """Half-close the socket and discard unread input.

        Closing with unread input would send a reset, and the client could lose its last replies.
        """
        try:
            if self.tls is None:
                self._sock.shutdown(socket.SHUT_WR)
                self._sock.recv(DISCARD_AT_CLOSE_BYTES)
            else:
                self._wire.recv(DISCARD_AT_CLOSE_BYTES)  # the close still sends a close_notify
        except OSError:
            pass  # The client has already disconnected, or there is no unread input.

    def _close(self, reason: str, end: End) -> None:
        if self._closed:
            return
        held, self._held = self._held, []
        for request in held:
            self._complete(request)
        self._closed = True
        self._state = State.CLOSED
        for watchdog in (self._payload_watchdog, self._reply_watchdog, self._idle_watchdog):
            watchdog.stop()
        self._close_socket()
        self._reader.close()
        self._pool.close()
        self._budget.give(self._charged_bytes)
        self._charged_bytes = 0
        log.debug("%s: closed: %s", self.peer_name, reason)
        if self._counters is not None:
            self._counters.ended(self, end)
        self._backend.disconnected(self)
        if not self.requests_in_flight:
            self._notify_idle()

    def _close_socket(self) -> None:
        self._pause_reading()
        if self._writing:
            self._loop.remove_writer(self._descriptor)
            self._writing = False
        self._bare_fd = -1
        self._sock.close()
        self._wire.close()
        self._leftover = b""
        self._replies.discard()

    def _notify_idle(self) -> None:
        """Handle the moment when the connection is closed and no request is in flight any more."""
        on_idle, self.on_idle = self.on_idle, None
        if on_idle is not None:
            on_idle(self)


def _changes_data(requests: list[Request]) -> bool:
    for request in requests:  # noqa: SIM110 (a generator costs more than the rest)
        if request.command in _WRITING:
            return True
    return False
