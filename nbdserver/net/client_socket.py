"""A client's non-blocking socket on the event loop.

`ClientSocket` owns the socket, its registration with the loop and its reply queue. It receives into
a given buffer, sends queued replies and closes the socket. It knows nothing about requests: its
subclass `Connection` decides when to read and what to send.
"""

from __future__ import annotations

import asyncio
import select
import socket
from abc import ABC, abstractmethod
from struct import Struct
from typing import Final

from nbdserver.net.tcp_progress import TcpProgress, progress_of
from nbdserver.wire.replies import ReplyQueue

LAST_LOOK_BYTES: Final = 64 << 10  # read and discarded before closing
#: Linux's SO_MEMINFO, which the socket module does not export. The first two fields of its result
#: are the bytes used in the receive buffer and that buffer's size. The other fields are skipped.
_SO_MEMINFO: Final = 55
_MEMINFO: Final = Struct("=II28x")

#: struct linger: on, 0 seconds. The last close of the socket then sends a reset.
_RESET_ON_CLOSE: Final = Struct("ii").pack(1, 0)

_GONE: Final = select.POLLRDHUP | select.POLLHUP | select.POLLERR


class ClientSocket(ABC):
    """The base class of `Connection` that owns the socket. Subclasses implement two callbacks."""

    __slots__ = (
        "_descriptor",
        "_leftover",
        "_loop",
        "_reading",
        "_replies",
        "_sock",
        "_wire",
        "_writing",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        leftover: bytes,
        replies: ReplyQueue,
        wire: socket.socket | None = None,
    ) -> None:
        """Take ownership of `sock` and `wire`.

        `leftover` was already received from `sock` and is consumed first. If a TLS proxy relays the
        client's data to `sock`, `wire` is the client's own socket, where a disconnect shows first.
        """
        self._loop = loop
        self._sock = sock
        self._wire = wire
        self._descriptor = sock.fileno()
        self._leftover = leftover
        self._replies = replies
        self._reading = self._writing = False

    @abstractmethod
    def _on_readable(self) -> None:
        """Handle the event loop's notification that the socket is readable."""

    @abstractmethod
    def _on_writable(self) -> None:
        """Handle the event loop's notification that the socket is writable."""

    @property
    def unsent_bytes(self) -> int:
        """The bytes of queued replies that the socket has not accepted yet."""
        return self._replies.unsent_bytes

    @property
    def tcp_socket(self) -> socket.socket | None:
        """The client's own socket if it is TCP and not yet closed locally, else None."""
        wire = self._sock if self._wire is None else self._wire
        return wire if self._is_tcp() and wire.fileno() >= 0 else None

    def tcp_progress(self) -> TcpProgress:
        """Return the kernel's transfer counters for the client's own socket, which must be TCP."""
        # Prefer `_wire`: the TLS proxy between it and `_sock` may be stalled.
        return progress_of(self._sock if self._wire is None else self._wire)

    def _read_on(self) -> None:
        self._reading = True
        self._loop.add_reader(self._descriptor, self._on_readable)

    def _read_off(self) -> None:
        if self._reading:
            self._reading = False
            self._loop.remove_reader(self._descriptor)

    def _receive_into(self, room: memoryview) -> int:
        """Receive into `room` and return the byte count, which is 0 at the end of the stream.

        Raises BlockingIOError if no data is available, and other OSErrors if the socket failed.
        """
        if not self._leftover:
            return self._sock.recv_into(room)
        count = min(len(self._leftover), len(room))
        room[:count] = self._leftover[:count]
        self._leftover = self._leftover[count:]
        return count

    def _send_queued(self) -> bool:
        """Send replies until the queue is empty or the socket is full. Raises OSError.

        If replies remain, the loop calls `_on_writable` later. Returns True if this call registered
        that callback.
        """
        replies = self._replies
        replies.send_to(self._sock)
        if replies.pieces:
            if not self._writing:
                self._writing = True
                self._loop.add_writer(self._descriptor, self._on_writable)
                return True
        elif self._writing:
            self._writing = False
            self._loop.remove_writer(self._descriptor)
        return False

    def _peer_is_gone(self) -> bool:
        """Return whether the client has closed or half-closed, even if unread data remains."""
        poll = select.poll()
        poll.register(self._descriptor, _GONE)
        if self._wire is not None:
            # The TLS proxy may still be relaying the data of a client that has disconnected.
            poll.register(self._wire.fileno(), _GONE)
        return bool(poll.poll(0))

    def _is_owed_answers(self) -> bool:
        """Return whether the send buffer of the client's socket is full of replies.

        A client that closes with unread replies sends a reset, which the server sees at once. If
        the buffer has free space, the client may have read everything and closed without a reset.
        """
        poll = select.poll()
        poll.register(self._sock if self._wire is None else self._wire, select.POLLOUT)
        return not poll.poll(0)

    def _unread_share(self) -> float:
        """Return the fraction of the TCP receive buffer that unread data occupies.

        Returns 0 for a Unix socket, where unread data never hides that the client has closed.
        """
        if not self._is_tcp():
            return 0.0
        wire = self._sock if self._wire is None else self._wire
        held, most = _MEMINFO.unpack(wire.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))
        return float(held / most)

    def _is_readable(self) -> bool:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        return bool(poll.poll(0))

    def _is_tcp(self) -> bool:
        wire = self._sock if self._wire is None else self._wire
        return wire.family in (socket.AF_INET, socket.AF_INET6)

    def _reset_on_close(self) -> None:
        wire = self.tcp_socket
        if wire is not None:
            wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)

    def _shut_down(self) -> None:
        """Half-close the socket and discard unread input.

        Closing with unread input would send a reset, and the client could lose its last replies.
        """
        try:
            self._sock.shutdown(socket.SHUT_WR)
            self._sock.recv(LAST_LOOK_BYTES)
        except OSError:
            pass  # The client has already disconnected, or there is no unread input.

    def _close_socket(self) -> None:
        self._read_off()
        if self._writing:
            self._loop.remove_writer(self._descriptor)
            self._writing = False
        self._sock.close()
        if self._wire is not None:
            self._wire.close()
        self._leftover = b""
        self._replies.discard()
