"""A connected socket to a peer, as the replication connection and the forwarding link use it.

It sends frames without copying their payloads: a payload stays in its owner's buffer until the
kernel has accepted it. A turn costs one send, however many frames it carries. A subclass decodes
the received bytes, and decides when their memory may be used again.

The kernel gets no more than the `SendWindow` allows. Otherwise TCP would fill the queue at the
link's bottleneck, in which the pings of all volumes and etcd's heartbeats wait too.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import ssl
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from nbdserver.linux import calls
from repl.link import tcp_state
from repl.link.send_window import WINDOW_BYTES_MAX, SendWindow
from repl.system.tls.stream import TlsSocket

SOCKET_BUFFER_BYTES = 4 << 20
# Linux socket options that the socket module does not export.
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
#: Buffers per sendmsg (Linux IOV_MAX).
BUFFERS_PER_SEND: Final = 1024
#: So few bytes are sent even into a full window: a ping, an ACK, or the last frame before a close.
SMALL_BYTES_MAX: Final = 1024
#: The kernel does not announce that data was acknowledged, so a full window is polled. The interval
#: starts at `POLL_S_MIN` and doubles, up to the horizon divided by `POLLS_PER_HORIZON`.
POLL_S_MIN: Final = 0.001
POLLS_PER_HORIZON: Final = 8.0
#: A window that is not full is measured less often while a carrier runs, which each timer stops.
CARRIED_POLLS_PER_HORIZON: Final = 2.5
#: How often a busy connection asks the kernel for its round trip and its segment size.
PATH_INTERVAL_S: Final = 0.1


Piece = bytes | bytearray | memoryview


class Owner(Protocol):
    """The reference-counted buffer of a payload, retained until the kernel has accepted it."""

    def retain(self) -> None: ...
    def release(self) -> None: ...


class FramedSocket(ABC):
    """The owner of a connected socket. Use it only on the event loop's thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket | TlsSocket,
        buffer: memoryview,
        peer_timeout_s: float,
    ) -> None:
        self._loop = loop
        self._sock = sock
        #: The same socket if it uses TLS, otherwise None. A TLS socket may hold received bytes for
        #: which the event loop reports no readability.
        self._tls = sock if isinstance(sock, TlsSocket) else None
        self._fd = sock.fileno()
        #: Whether the descriptor may be used past the socket's methods, which cost more.
        self._is_bare = type(sock) is socket.socket
        #: The bytes from `_start` to `_end` are received and not yet decoded.
        self._buffer = buffer
        self._start = 0
        self._end = 0
        #: Why nothing more can be received; empty until then.
        self._ending = ""
        #: What a carrier has received and not used, and the error that it met behind that.
        self._returned = memoryview(b"")
        self._returned_error: OSError | None = None
        self._paused = False
        self._outgoing: list[Piece] = []
        #: Pairs of (byte count, owners). The owners are released when `sent_bytes` reaches the
        #: count.
        self._owners: deque[tuple[int, Sequence[Owner]]] = deque()
        self._queued_bytes = 0
        self._writing = False
        self.closed = False
        #: True if the connection ended because a frame or TLS record was invalid or corrupt.
        self.broken = False
        #: The error of the socket or of TLS, if that ended the connection.
        self.error: OSError | None = None
        self.received_bytes = 0
        self.sent_bytes = 0
        self.window = SendWindow()
        #: Called after the timer has measured the window, which may have opened or shrunk.
        self.on_window: Callable[[], None] = _nothing
        #: None for a socket that does not use TCP. Its window is always open.
        self._tcp = tcp_state.tcp_socket_of(sock)
        #: As of the last `measure`: the bytes that have reached the peer, and that plus the window.
        self.delivered_bytes = 0
        self._limit_bytes = 0
        self._path_due_s = 0.0
        self._poll_s = POLL_S_MIN
        self._polls_per_horizon = POLLS_PER_HORIZON
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = math.inf
        tune(sock, peer_timeout_s)

    @abstractmethod
    def _readable(self) -> None:
        """Call `_receive` and deliver the frames. End with `_lost` or `_read_again_if_pending`."""

    @abstractmethod
    def _report_lost(self, reason: str) -> None:
        """Tell the owner that the connection has ended. `close` does not lead to this call."""

    def start(self) -> None:
        """Start receiving."""
        self._loop.add_reader(self._fd, self._readable)
        self._read_again_if_pending()

    def sources(self) -> dict[int, Callable[[], bool]]:
        """Return the descriptor and its turn, for a caller that polls beside the event loop."""
        return {self._fd: self._polled}

    def _polled(self) -> bool:
        """Run a turn. Return False if the next one needs the event loop."""
        self._readable_still()
        return not (self.closed or self._paused or self._writing or self.has_hidden_input)

    @property
    def unsent_bytes(self) -> int:
        """The number of queued bytes that the kernel has not accepted yet."""
        return self._queued_bytes - self.sent_bytes

    @property
    def free_bytes(self) -> int:
        """How much more the window takes, as of the last `measure`. It can be negative."""
        return self._limit_bytes - self._queued_bytes

    @property
    def window_bytes(self) -> int:
        """The size of the window, as of the last `measure`."""
        return self._limit_bytes - self.delivered_bytes

    def measure(self) -> None:
        """Ask the kernel what has reached the peer, and update the window."""
        tcp = self._tcp
        if tcp is None or self.closed:
            self.delivered_bytes = self.sent_bytes
            self._limit_bytes = self.sent_bytes + WINDOW_BYTES_MAX
            return
        now_s = self._loop.time()
        window = self.window
        if now_s >= self._path_due_s:
            self._path_due_s = now_s + PATH_INTERVAL_S
            round_trip_s, segment_bytes = tcp_state.path_of(tcp)
            window.set_path(round_trip_s, segment_bytes)
        # With TLS the kernel counts slightly more than the plaintext, which errs on the safe side.
        waiting_bytes = tcp_state.unacknowledged_bytes(tcp)
        if self._tls is not None:
            waiting_bytes += self._tls.backlog_bytes
        if not waiting_bytes:
            self._poll_s = POLL_S_MIN
        self.delivered_bytes = self.sent_bytes - waiting_bytes
        window.update(now_s, self.sent_bytes, self.delivered_bytes)
        self._limit_bytes = self.delivered_bytes + window.size_bytes
        if window.is_grown:
            # An idle connection must not keep the window of a busy one.
            self._measure_within(window.horizon_s / self._polls_per_horizon)

    def await_window(self) -> None:
        """Have `on_window` called soon, because something waits for the window to open."""
        if not self.closed:
            self._measure_within(self._poll_s)

    def _measure_within(self, delay_s: float) -> None:
        due_s = self._loop.time() + delay_s
        if due_s < self._timer_due_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due_s = due_s
            self._timer = self._loop.call_at(due_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_due_s = math.inf
        self._poll_s = min(2 * self._poll_s, self.window.horizon_s / POLLS_PER_HORIZON)
        self.measure()
        if self._outgoing and not self._writing:
            self._send()
        self.on_window()

    def set_timeout(self, peer_timeout_s: float) -> None:
        """Change how long the kernel waits for the peer to accept data."""
        if not self.closed:
            tune(self._sock, peer_timeout_s)

    def send(self, pieces: Sequence[Piece], owners: Sequence[Owner] = ()) -> None:
        """Send the pieces after any that are already queued. Call it once per turn.

        Pieces that the window or the kernel does not accept now are sent later, and `owners` are
        retained until then. Does nothing on a closed connection.
        """
        if self.closed:
            return
        outgoing = self._outgoing
        first = len(outgoing)
        outgoing += pieces
        for index in range(first, len(outgoing)):
            self._queued_bytes += len(outgoing[index])
        if not self._writing:
            self._send()
        if owners and self._outgoing:
            for owner in owners:
                owner.retain()
            self._owners.append((self._queued_bytes, owners))

    def pause_receiving(self) -> None:
        """Deliver no frames until `resume_receiving`. TCP then slows the peer down."""
        if not (self._paused or self.closed):
            self._paused = True
            self._loop.remove_reader(self._fd)

    def resume_receiving(self) -> None:
        """End `pause_receiving`, if it is in force."""
        if self._paused and not self.closed:
            self._paused = False
            self.start()

    def close(self) -> None:
        """Close the connection at once, without reporting its loss."""
        if self.closed:
            return
        self.closed, self._is_bare = True, False
        self._loop.remove_reader(self._fd)
        if self._writing:
            self._loop.remove_writer(self._fd)
        if self._timer is not None:
            self._timer.cancel()
        self._sock.close()
        self._outgoing.clear()
        self._queued_bytes = self.sent_bytes
        while self._owners:
            for owner in self._owners.popleft()[1]:
                owner.release()

    # For a carrier: other code that uses the socket between the turns, and sends whole frames.

    def fileno(self) -> int:
        """Return the socket's descriptor."""
        return self._fd

    def tls_objects(self) -> tuple[object, ...] | None:
        """Return `TlsSocket.session_objects`, or None without TLS."""
        return None if self._tls is None else self._tls.session_objects()

    @property
    def has_hidden_input(self) -> bool:
        """Whether bytes have arrived for which the socket will not become readable."""
        if self._returned or self._returned_error is not None:
            return True
        return self._tls is not None and self._tls.pending

    @property
    def sends_directly(self) -> bool:
        """Whether nothing is queued that a carrier's frames would overtake."""
        return not (self._outgoing or self._writing or self.error is not None)

    def on_carried(self, received_bytes: int, sent_bytes: int) -> None:
        """Count what a carrier has received and sent."""
        self.received_bytes += received_bytes
        self.sent_bytes += sent_bytes
        self._queued_bytes += sent_bytes
        if self._tls is not None:
            self._tls.on_used()

    def send_carried(self, ciphertext: bytes | None, plaintext: Sequence[Piece] | None) -> None:
        """Send what the kernel has not accepted from a carrier."""
        if self._tls is not None:
            self._tls.on_used(ciphertext)
        self.send(plaintext or ())

    def on_carrier_error(self, error: OSError) -> None:
        """End the connection for an error that a carrier has met, after the input before it."""
        self.error = self._returned_error = error
        self._loop.call_soon(self._readable_still)

    # Receiving.

    def _receive(self, limit: int) -> bool:
        """Receive into the buffer, up to `limit`. Return False if nothing came; see `_ending`."""
        if self._returned:
            count = min(len(self._returned), limit - self._end)
            self._buffer[self._end : self._end + count] = self._returned[:count]
            self._returned = self._returned[count:]
            self._end += count
            return True
        try:
            if self._returned_error is not None:
                raise self._returned_error
            if self._is_bare:
                count = calls.receive_into(self._fd, self._end, limit, self._buffer)
            else:
                count = self._sock.recv_into(self._buffer[self._end : limit])
        except (BlockingIOError, InterruptedError):
            return False
        except OSError as error:
            # A corrupt TLS record is the equivalent of a corrupt frame on a plain connection.
            self.error, self.broken = error, isinstance(error, ssl.SSLError)
            self._ending = f"receiving failed: {error.strerror}"
            return False
        if not count:
            self._ending = "the peer closed the connection"
            return False
        self._end += count
        self.received_bytes += count
        return True

    def _read_again_if_pending(self) -> None:
        if self.has_hidden_input:
            self._loop.call_soon(self._readable_still)

    def _readable_still(self) -> None:
        if not (self.closed or self._paused):
            self._readable()

    # Sending.

    def _send(self) -> None:
        if self._returned_error is not None:
            return  # a frame of the carrier may be cut short, so nothing must follow it
        outgoing = self._outgoing
        while outgoing:
            pieces = outgoing if self._queued_bytes <= self._limit_bytes else self._allowed_pieces()
            if not pieces:
                self.await_window()
                if self._tls is None or not self._tls.backlog:
                    return
                break
            try:
                if self._is_bare:
                    count = calls.send_pieces(self._fd, pieces)
                else:
                    count = self._sock.sendmsg(pieces[:BUFFERS_PER_SEND])
            except (BlockingIOError, InterruptedError):
                break
            except OSError as error:
                # Report this from the event loop, so that the connection never disappears in the
                # middle of the turn that is sending.
                self.error = error
                self._loop.call_soon(self._lost, f"sending failed: {error.strerror}")
                return
            self._sent(count)
        backlog = self._tls is not None and self._tls.backlog
        if (outgoing or backlog) and not self._writing:
            self._writing = True
            self._loop.add_writer(self._fd, self._writable)

    def _allowed_pieces(self) -> list[Piece]:
        """Return the start of the queue that the window takes now. It may be empty."""
        if self.unsent_bytes <= SMALL_BYTES_MAX or self._tcp is None:
            return self._outgoing
        self.measure()
        if self._queued_bytes <= self._limit_bytes:
            return self._outgoing
        allowed_bytes = self._limit_bytes - self.sent_bytes
        if allowed_bytes <= SMALL_BYTES_MAX:
            return []
        return _first_bytes(self._outgoing, allowed_bytes)

    def _sent(self, count: int) -> None:
        self.sent_bytes += count
        if self.sent_bytes == self._queued_bytes:
            self._outgoing.clear()
        else:
            _drop_sent(self._outgoing, count)
        self._release()

    def _release(self) -> None:
        owners = self._owners
        while owners and owners[0][0] <= self.sent_bytes:
            for owner in owners.popleft()[1]:
                owner.release()

    def _writable(self) -> None:
        self._loop.remove_writer(self._fd)
        self._writing = False
        if self._tls is not None and not self._flush_encrypted(self._tls):
            return
        self._send()

    def _flush_encrypted(self, tls: TlsSocket) -> bool:
        """Send the bytes that are already encrypted. Return False if the connection is lost."""
        try:
            tls.flush()
        except OSError as error:
            self.error = error
            self._lost(f"sending failed: {error.strerror}")
            return False
        return True

    def _lost(self, reason: str) -> None:
        if not self.closed:
            self.close()
            self._report_lost(reason)


def _nothing() -> None:
    """Ignore a change of the window."""


def _first_bytes(pieces: list[Piece], count: int) -> list[Piece]:
    """Return the first `count` bytes of `pieces`, without copying them."""
    first: list[Piece] = []
    for piece in pieces:
        if len(piece) >= count:
            first.append(memoryview(piece)[:count])
            break
        first.append(piece)
        count -= len(piece)
    return first


def _drop_sent(pieces: list[Piece], count: int) -> None:
    """Remove the first `count` bytes from `pieces`."""
    whole = 0
    for piece in pieces:
        if len(piece) > count:
            break
        count -= len(piece)
        whole += 1
    del pieces[:whole]
    if count:
        pieces[0] = memoryview(pieces[0])[count:]


def tune(sock: socket.socket | TlsSocket, peer_timeout_s: float) -> None:
    """Make the socket non-blocking, disable Nagle's algorithm and enlarge its buffers.

    Also set TCP_USER_TIMEOUT, so that the kernel ends the connection if the peer accepts no data
    for `peer_timeout_s`.
    """
    sock.setblocking(False)
    # Tests use Unix socket pairs, which lack the TCP options.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(peer_timeout_s * 1000))
    for force in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        # Without CAP_NET_ADMIN, leave the buffers alone. Plain SO_SNDBUF and SO_RCVBUF are capped
        # at net.core.{w,r}mem_max, often 208 KiB. They also disable the kernel's autotuning, which
        # reaches larger sizes.
        with contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, force, SOCKET_BUFFER_BYTES)
