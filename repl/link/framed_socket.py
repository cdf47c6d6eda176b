"""A connected socket to a peer, as the replication connection and the forwarding link use it.

It sends frames without copying their payloads: a payload stays in its owner's buffer until the
kernel has accepted it. A turn costs one send, however many frames it carries. A subclass decodes
the received bytes, and decides when their memory may be used again.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from nbdserver.linux import calls
from repl.system.tls.stream import TlsSocket

SOCKET_BUFFER_BYTES = 4 << 20
# Linux socket options that the socket module does not export.
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
#: Buffers per sendmsg (Linux IOV_MAX).
BUFFERS_PER_SEND: Final = 1024

_send_pieces: Final = calls.send_pieces
_receive_into: Final = calls.receive_into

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
        has_pending = self._tls is not None and self._tls.pending
        return not (self.closed or self._paused or self._writing or has_pending)

    @property
    def unsent_bytes(self) -> int:
        """The number of queued bytes that the kernel has not accepted yet."""
        return self._queued_bytes - self.sent_bytes

    def set_timeout(self, peer_timeout_s: float) -> None:
        """Change how long the kernel waits for the peer to accept data."""
        if not self.closed:
            tune(self._sock, peer_timeout_s)

    def send(self, pieces: Sequence[Piece], owners: Sequence[Owner] = ()) -> None:
        """Send the pieces after any that are already queued. Call it once per turn.

        Pieces that the kernel does not accept now are sent when the socket becomes writable, and
        `owners` are retained until then. Does nothing on a closed connection.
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
        self._sock.close()
        self._outgoing.clear()
        self._queued_bytes = self.sent_bytes
        while self._owners:
            for owner in self._owners.popleft()[1]:
                owner.release()

    # Receiving.

    def _receive(self, limit: int) -> bool:
        """Receive into the buffer, up to `limit`. Return False if nothing came; see `_ending`."""
        try:
            if self._is_bare:
                count = _receive_into(self._fd, self._end, limit, self._buffer)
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
        if self._tls is not None and self._tls.pending:
            self._loop.call_soon(self._readable_still)

    def _readable_still(self) -> None:
        if not (self.closed or self._paused):
            self._readable()

    # Sending.

    def _send(self) -> None:
        outgoing = self._outgoing
        while outgoing:
            try:
                if self._is_bare:
                    count = _send_pieces(self._fd, outgoing)
                else:
                    count = self._sock.sendmsg(outgoing[:BUFFERS_PER_SEND])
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
