"""One client's TLS session: the handshake, then forwarding between client and server.

A relay runs in a proxy process (see `Proxy`), on plain reader and writer callbacks of the loop. If
one side stops reading, the relay stops reading from the other side, so no client can make the
process's memory grow.

A half-close is forwarded as a half-close. A client that sends close_notify or shuts down its
sending side still gets its replies. When the server closes, the client gets the remaining data and
a close_notify.

With a TLS client's context, a relay serves a connection that its own process has dialled. `client`
is still the encrypted socket, and `server` the plaintext one.

A bug in the relay ends only the client that triggered it.

Spec: RFC 8446, section 6.1 (closure alerts).
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
import ssl
import sys
import traceback
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from nbdserver.linux import calls
from nbdserver.net.readiness import has_hung_up, is_ready
from nbdserver.tls import reason_of

#: The size of one receive, in either direction. All its copies fit into the processor's cache.
RECEIVE_BYTES: Final = 112 << 10
#: The most plaintext in a TLS record.
_RECORD_BYTES: Final = 16 << 10
#: If more than this is waiting to be sent to a client, the relay stops reading from that client.
#: The server's data accounts for at most one receive. So only a client that keeps requesting key
#: updates reaches this limit.
UNSENT_BYTES_MAX: Final = 1 << 20
#: The time that a client which is still sending gets to read the last data before the close.
LINGER_S: Final = 1.0
#: Once the server has closed, a client that reads nothing for this long is disconnected.
STALL_S: Final = 5.0

#: All relays of a process share these buffers, because no data stays in them between callbacks.
_received: Final = memoryview(bytearray(RECEIVE_BYTES))
_plaintext: Final = memoryview(bytearray(RECEIVE_BYTES + _RECORD_BYTES))
_NOTHING: Final = memoryview(b"")


class Detached(NamedTuple):
    """A relay's encrypted socket, the buffers of its session, and what it has not forwarded."""

    client: socket.socket
    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO
    #: Ciphertext, and plaintext.
    to_client: bytes
    to_server: bytes


class Relay:
    """A TLS relay between `client`, which it owns, and the server's socket given to `join`.

    `on_handshake` is called once, when the TLS handshake ends. On success its second argument is
    "", and it must call `join` or `close`. On failure that argument is the reason. `ended` is
    called once, after both sockets are closed or the relay is detached.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        client: socket.socket,
        context: ssl.SSLContext,
        on_handshake: Callable[[Relay, str], None],
        ended: Callable[[Relay], None],
    ) -> None:
        self._loop = loop
        self._client = client
        self._server: socket.socket | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        has_dialled = context.protocol == ssl.PROTOCOL_TLS_CLIENT
        self.session = context.wrap_bio(self._incoming, self._outgoing, server_side=not has_dialled)
        # A method costs more to look up than to call.
        self._unseal: Callable[..., Any] = self.session.read
        self._seal = self.session.write
        self._feed, self._drain = self._incoming.write, self._outgoing.read
        self._client_fd, self._server_fd = client.fileno(), -1
        self._has_eof = False
        #: The error that has ended the relay, if there is one.
        self.failure = ""
        self._on_handshake: Callable[[Relay, str], None] | None = on_handshake
        self._ended = ended
        self._to_server = _NOTHING
        self._to_client: bytes | memoryview = _NOTHING
        self._client_ended = self._server_ended = False
        self._closed = False
        #: The timer of `_check_stall`, which runs while the client has unsent data, and the total
        #: sent to the client, by which `_check_stall` measures progress.
        self._stall_timer: asyncio.TimerHandle | None = None
        self._sent_bytes = 0
        #: The descriptors that currently have a reader or a writer callback in the loop.
        self._reads: set[int] = set()
        self._writes: set[int] = set()
        #: Whether `_update_callbacks` last found both sides open, with nothing left to send.
        self._is_flowing = False
        client.setblocking(False)
        self._read(client, True, self._client_readable)
        if has_dialled:
            self._run_handshake()

    def join(self, server: socket.socket) -> None:
        """Start forwarding between the client and `server`. The relay takes over `server`."""
        server.setblocking(False)
        self._server, self._server_fd = server, server.fileno()

    def detach(self) -> Detached | None:
        """Take all that the server has sent, close its socket, and leave the rest to the caller.

        If either side has ended, return None and go on as before.
        """
        while self._is_open() and is_ready(self._server_fd, select.POLLIN):
            self._guarded(self._server_readable)
        if self._server is None or not self._is_open():
            return None
        self._stop()
        self._server.close()
        self._ended(self)
        unsent = bytes(self._to_client), bytes(self._to_server)
        return Detached(self._client, self._incoming, self._outgoing, *unsent)

    def _is_open(self) -> bool:
        return not (self._closed or self._has_eof or self._client_ended or self._server_ended)

    def _stop(self) -> None:
        """Leave the event loop."""
        self._closed = True
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        for sock in filter(None, (self._client, self._server)):
            self._read(sock, False)
            self._write(sock, False)

    def close(self, reason: str = "") -> None:
        """Close both sides immediately, without a close_notify."""
        if self._closed:
            return
        self._stop()
        self.failure = reason
        for sock in filter(None, (self._client, self._server)):
            # The server also holds the client's connection, so `close` alone would not end it.
            with sock, contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        self._to_server = self._to_client = _NOTHING
        self._report(reason or "the client disconnected")
        self._ended(self)

    def _report(self, failure: str) -> None:
        """Report the handshake's outcome to `on_handshake`, unless it has been reported already."""
        on_handshake, self._on_handshake = self._on_handshake, None
        if on_handshake is not None:
            on_handshake(self, failure)

    # From the client.

    def _client_readable(self) -> None:
        try:
            count = calls.receive_into(self._client_fd, 0, RECEIVE_BYTES, _received)
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self.close(reason_of(error))
            return
        if count:
            self._feed(_received[:count])
        else:
            self._incoming.write_eof()
            self._has_eof = True
        if self._server is None:
            self._run_handshake()
        else:
            self._decrypt()

    def _run_handshake(self) -> None:
        try:
            self.session.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except ssl.SSLError as error:
            self._flush()
            self._report(reason_of(error))
            self._close_gracefully()
            return
        self._flush()
        if not self._closed:
            self._report("")
        if not self._closed:
            self._decrypt()

    def _decrypt(self) -> None:
        """Decrypt the received data and forward as much as the server accepts."""
        try:
            while not self._to_server and not self._client_ended and not self._closed:
                count = self._take_plaintext()
                if not count:
                    break
                self._send_to_server(_plaintext[:count])
        except ssl.SSLError as error:
            # The stream was altered in transit, so no further data can be trusted.
            self.close(reason_of(error))
            return
        if self._outgoing.pending:
            self._flush()
        self._update_callbacks()

    def _take_plaintext(self) -> int:
        count, incoming = 0, self._incoming
        try:
            # Asking first saves the exception of a read that finds nothing. Each read has room for
            # a whole record, so no plaintext stays in the session.
            while count < RECEIVE_BYTES and (incoming.pending or self._has_eof):
                part: int = self._unseal(_RECORD_BYTES, _plaintext[count:] if count else _plaintext)
                if not part:
                    self._client_ended = True
                    break
                count += part
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            self._client_ended = True
        return count

    def _send_to_server(self, data: memoryview) -> None:
        assert self._server is not None
        try:
            sent = self._server.send(data)
        except (BlockingIOError, InterruptedError):
            sent = 0
        except OSError:
            # The server has closed. The data that it sent earlier must still be forwarded.
            self._client_ended = True
            return
        if sent < len(data):
            self._to_server = memoryview(bytes(data[sent:]))

    def _server_writable(self) -> None:
        data, self._to_server = self._to_server, _NOTHING
        self._send_to_server(data)
        self._decrypt()

    # From the server.

    def _server_readable(self) -> None:
        assert self._server is not None
        try:
            count = calls.receive_into(self._server_fd, 0, RECEIVE_BYTES, _received)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            count = 0
        try:
            if count:
                done = 0
                while done < count:
                    done += self._seal(_received[done:count])
            else:
                self._send_close_notify()
        except ssl.SSLError as error:
            self.close(reason_of(error))
            return
        self._flush()
        self._update_callbacks()

    def _send_close_notify(self) -> None:
        self._server_ended = True
        with contextlib.suppress(ssl.SSLError, ValueError):
            # This queues the relay's close_notify. The client's close_notify is not waited for.
            self.session.unwrap()

    def _flush(self) -> None:
        """Send as much of the encrypted output as the client accepts."""
        fresh, rest = self._drain(), self._to_client
        if fresh:
            self._to_client = bytes(rest) + fresh if rest else fresh
        while self._to_client and not self._closed:
            try:
                sent = self._client.send(self._to_client)
            except (BlockingIOError, InterruptedError):
                break
            except OSError as error:
                self.close(reason_of(error))
                return
            rest = self._to_client
            self._to_client = memoryview(rest)[sent:] if sent < len(rest) else _NOTHING
            self._sent_bytes += sent
        if self._to_client or self._writes:
            self._write(self._client, bool(self._to_client), self._client_writable)
        if self._to_client and self._stall_timer is None and not self._closed:
            self._stall_timer = self._loop.call_later(STALL_S, self._check_stall, self._sent_bytes)

    def _check_stall(self, sent_bytes: int) -> None:
        """Close if the server has closed and the client has read nothing for `STALL_S`.

        The server's limits no longer count such a client.
        """
        self._stall_timer = None
        if self._closed or not self._to_client:
            return
        if self._sent_bytes == sent_bytes and self._has_server_closed():
            self.close()
            return
        self._stall_timer = self._loop.call_later(STALL_S, self._check_stall, self._sent_bytes)

    def _has_server_closed(self) -> bool:
        """Return whether the server has closed, even if some of its data is still unread."""
        return self._server is None or self._server_ended or has_hung_up(self._server.fileno())

    def _client_writable(self) -> None:
        self._flush()
        self._update_callbacks()

    # Loop callbacks and closing.

    def _update_callbacks(self) -> None:
        server = self._server
        if self._closed or server is None:
            return
        was_flowing = self._is_flowing
        self._is_flowing = not (
            self._to_server or self._to_client or self._client_ended or self._server_ended
        )
        if was_flowing and self._is_flowing:
            return
        if self._server_ended and not self._to_client:
            self._close_gracefully()
            return
        if self._client_ended and not self._to_server:
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_WR)
        overdue = len(self._to_client) > UNSENT_BYTES_MAX
        wanted = not self._client_ended and not self._to_server and not overdue
        self._read(self._client, wanted, self._client_readable)
        self._write(server, bool(self._to_server), self._server_writable)
        self._read(server, not self._server_ended and not self._to_client, self._server_readable)

    def _close_gracefully(self) -> None:
        """Close gracefully after everything has been sent.

        Closing a socket with unread input sends a reset, which could overtake the last data. So the
        client's input is discarded until it closes, or for at most `LINGER_S`.
        """
        if self._closed:
            return
        server, self._server = self._server, None
        if server is not None:
            self._read(server, False)
            self._write(server, False)
            server.close()
        with contextlib.suppress(OSError):
            self._client.shutdown(socket.SHUT_WR)
        if self._client_ended:
            self.close()
            return
        self._read(self._client, False)
        self._read(self._client, True, self._discard)
        self._loop.call_later(LINGER_S, self.close)

    def _discard(self) -> None:
        try:
            count = calls.receive_into(self._client_fd, 0, RECEIVE_BYTES, _received)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            count = 0
        if not count:
            self.close()

    def _read(
        self, sock: socket.socket, wanted: bool, callback: Callable[[], None] | None = None
    ) -> None:
        fd = sock.fileno()
        if wanted and fd not in self._reads and callback is not None:
            self._reads.add(fd)
            self._loop.add_reader(fd, self._guarded, callback)
        elif not wanted and fd in self._reads:
            self._reads.discard(fd)
            self._loop.remove_reader(fd)

    def _write(
        self, sock: socket.socket, wanted: bool, callback: Callable[[], None] | None = None
    ) -> None:
        fd = sock.fileno()
        if wanted and fd not in self._writes and callback is not None:
            self._writes.add(fd)
            self._loop.add_writer(fd, self._guarded, callback)
        elif not wanted and fd in self._writes:
            self._writes.discard(fd)
            self._loop.remove_writer(fd)

    def _guarded(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as bug:  # a bug in the relay must end only this client
            with contextlib.suppress(OSError):  # the log may be full or closed
                traceback.print_exception(bug, file=sys.stderr)
            self.close("internal error in the TLS proxy")
