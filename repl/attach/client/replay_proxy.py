"""A proxy that keeps one NBD client's requests alive across reconnections to the server.

A restart of the daemon must block a filesystem's I/O, not fail it, and neither nbdfuse nor
nbd-client reconnects. So the proxy keeps each request until its complete reply has arrived, and
resends it on the next connection. That is safe for three reasons: requests are idempotent; they are
resent in their original order; and the server guarantees that it applies nothing from an abandoned
connection once it has admitted the next one.

Invariants:

- A reply reaches the client completely or not at all.
- Each request gets exactly one reply.
- The server's I/O errors are passed on. No other failure is turned into one.

TRIM is forwarded as WRITE_ZEROES. The loop driver zeroes a range by punching a hole in its file,
and nbdfuse turns every punch into TRIM, which a server may ignore. WRITE_ZEROES without NO_HOLE
frees the same space and guarantees that the range reads as zeroes.

`ReplayBuffer` is the sans-IO state. `ReplayProxy` connects it to the two sockets.

Spec: proto.md, "Transmission phase", simple replies only.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from typing import Final, cast

from nbdserver.protocol import (
    NBD_CMD_DISC,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_ESHUTDOWN,
    NBD_REQUEST_MAGIC,
    NBD_SIMPLE_REPLY_MAGIC,
    PAYLOAD_BYTES_MAX,
    REQUEST,
    REQUEST_BYTES,
    SIMPLE_REPLY,
    SIMPLE_REPLY_BYTES,
)
from repl.attach.client.handshake import Need, Offer, Send, Steps, serve

#: The proxy stops reading from the client while this many bytes are outstanding.
PENDING_BYTES_MAX: Final = 64 << 20

WRITE_BUFFER_BYTES_MAX: Final = 1 << 20

_log = logging.getLogger("repl.attach")


class ClientViolation(Exception):
    """The client sent an invalid request."""


class ServerViolation(Exception):
    """The server sent something that requires dropping its connection."""


class ReplayBuffer:
    """One client's outstanding requests, and the partly received messages of both sides."""

    def __init__(self) -> None:
        #: Complete requests by cookie, in order of arrival.
        self._pending: dict[bytes, bytes] = {}
        self._pending_bytes = 0
        self._from_client = bytearray()
        self._from_server = bytearray()
        #: The client has sent NBD_CMD_DISC. Anything after it is ignored.
        self.left = False

    @property
    def full(self) -> bool:
        """Whether reading from the client must pause until a reply arrives."""
        return self._pending_bytes >= PENDING_BYTES_MAX

    def requests_in(self, received: bytes) -> list[bytes]:
        """Consume bytes from the client and return the completed requests, to be forwarded.

        Raises ClientViolation. NBD_CMD_DISC sets `left`, and no later request is returned.
        """
        buffer = self._from_client
        buffer += received
        position, whole = 0, []
        while not self.left and len(buffer) - position >= REQUEST_BYTES:
            magic, flags, command, cookie, offset, length = REQUEST.unpack_from(buffer, position)
            if magic != NBD_REQUEST_MAGIC:
                raise ClientViolation(f"request magic 0x{magic:08x}")
            if command == NBD_CMD_DISC:
                self.left = True
                break
            payload_bytes = length if command == NBD_CMD_WRITE else 0
            if payload_bytes > PAYLOAD_BYTES_MAX:
                raise ClientViolation(f"a write of {payload_bytes} bytes")
            end = position + REQUEST_BYTES + payload_bytes
            if len(buffer) < end:
                break
            if cookie in self._pending:
                raise ClientViolation(f"cookie {cookie.hex()} is in use")
            if command == NBD_CMD_TRIM:
                request = REQUEST.pack(magic, flags, NBD_CMD_WRITE_ZEROES, cookie, offset, length)
            else:
                with memoryview(buffer) as view:
                    request = bytes(view[position:end])
            self.keep(request)
            whole.append(request)
            position = end
        del buffer[:position]
        return whole

    def keep(self, request: bytes) -> None:
        """Keep a complete and valid request, with an unused cookie, until its reply arrives."""
        self._pending[REQUEST.unpack_from(request)[3]] = request
        self._pending_bytes += _weight_bytes(request)

    def replies_in(self, received: bytes | memoryview) -> list[bytes]:
        """Consume bytes from the server and return the completed replies, to be forwarded.

        Raises ServerViolation. The caller must then drop the connection and call `on_server_lost`.
        """
        buffer = self._from_server
        buffer += received
        position, whole = 0, []
        answered: set[bytes] = set()
        while len(buffer) - position >= SIMPLE_REPLY_BYTES:
            magic, error, cookie = SIMPLE_REPLY.unpack_from(buffer, position)
            if cookie in answered:
                raise ServerViolation(f"two replies to cookie {cookie.hex()}")
            end = position + SIMPLE_REPLY_BYTES + self._payload_bytes(magic, error, cookie)
            if len(buffer) < end:
                break
            with memoryview(buffer) as view:
                whole.append(bytes(view[position:end]))
            answered.add(cookie)
            position = end
        # Retire requests only now: after a violation no reply is forwarded, so all are resent.
        for cookie in answered:
            self._pending_bytes -= _weight_bytes(self._pending.pop(cookie))
        del buffer[:position]
        return whole

    def _payload_bytes(self, magic: int, error: int, cookie: bytes) -> int:
        """Return the length of the payload after a reply header. Raises ServerViolation."""
        if magic != NBD_SIMPLE_REPLY_MAGIC:
            raise ServerViolation(f"reply magic 0x{magic:08x}")
        request = self._pending.get(cookie)
        if request is None:
            raise ServerViolation(f"a reply to the unknown cookie {cookie.hex()}")
        if error == NBD_ESHUTDOWN:
            # Not an I/O error: the request is resent on the next connection.
            raise ServerViolation("the server is shutting down")
        _, _, command, _, _, length = REQUEST.unpack_from(request)
        return int(length) if command == NBD_CMD_READ and not error else 0

    def on_server_lost(self) -> None:
        """Discard the partial reply of a closed connection."""
        self._from_server.clear()

    def unanswered(self) -> list[bytes]:
        """Return the requests to resend first on a new connection, in their original order."""
        return list(self._pending.values())


def _weight_bytes(request: bytes) -> int:
    """Return the memory that a request and its reply need."""
    _, _, command, _, _, length = REQUEST.unpack_from(request)
    return len(request) + (int(length) if command == NBD_CMD_READ else 0)


async def negotiate(sock: socket.socket, steps: Steps) -> Offer:
    """Run a handshake on a non-blocking socket. Raises OSError and HandshakeFailed."""
    loop = asyncio.get_running_loop()
    step = next(steps)
    while True:
        received = b""
        if isinstance(step, Send):
            await loop.sock_sendall(sock, step.data)
        while isinstance(step, Need) and len(received) < step.count:
            more = await loop.sock_recv(sock, step.count - len(received))
            if not more:
                why = "the other side closed the connection during the handshake"
                raise ConnectionResetError(why)
            received += more
        try:
            step = steps.send(received)
        except StopIteration as end:
            return cast(Offer, end.value)


class _Side(asyncio.Protocol):
    """One socket of the proxy. `paused` is true while its write buffer is full."""

    def __init__(
        self,
        made: Callable[[_Side], None],
        received: Callable[[_Side, bytes], None],
        lost: Callable[[_Side], None],
        flow_changed: Callable[[], None],
    ) -> None:
        self._made = made
        self._received = received
        self._lost = lost
        self._flow_changed = flow_changed
        self.transport: asyncio.Transport | None = None
        self.paused = False
        self.reading = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES_MAX)
        self._made(self)

    def data_received(self, data: bytes) -> None:
        self._received(self, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._lost(self)

    def pause_writing(self) -> None:
        self.paused = True
        self._flow_changed()

    def resume_writing(self) -> None:
        self.paused = False
        self._flow_changed()

    def send(self, messages: list[bytes]) -> None:
        if self.transport is not None and messages:
            self.transport.writelines(messages)

    def read(self, wanted: bool) -> None:
        """Resume or pause reading from this socket. Idempotent."""
        if self.transport is None or wanted == self.reading:
            return
        self.reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def drop(self) -> None:
        if self.transport is not None:
            self.transport.abort()


class ReplayProxy:
    """Forwards between one client and the current server connection, if there is one.

    When one side cannot take more data, the proxy stops reading from the other, which bounds its
    memory. The caller decides when to reconnect and when to give up.
    """

    def __init__(self) -> None:
        self.replay = ReplayBuffer()
        self._client: _Side | None = None
        self._server: _Side | None = None
        #: Set when the client has disconnected; never before it has connected.
        self.client_gone = asyncio.Event()
        self.server_gone = asyncio.Event()
        self.server_gone.set()

    async def take_client(self, listener: socket.socket, offer: Offer) -> None:
        """Accept the single client and start forwarding. Raises OSError and HandshakeFailed."""
        loop = asyncio.get_running_loop()
        sock, _ = await loop.sock_accept(listener)
        sock.setblocking(False)
        try:
            await negotiate(sock, serve(offer))
        except BaseException:
            sock.close()
            raise
        side = _Side(
            self._on_client_connected, self._from_client, self._on_client_lost, self._balance
        )
        await loop.connect_accepted_socket(lambda: side, sock)

    async def take_server(self, sock: socket.socket) -> None:
        """Adopt a negotiated server connection. Outstanding requests are resent first."""
        assert self._server is None, "one connection to the server at a time"
        side = _Side(
            self._on_server_connected, self._from_server, self._on_server_lost, self._balance
        )
        self.server_gone.clear()
        await asyncio.get_running_loop().create_connection(lambda: side, sock=sock)

    def _on_client_connected(self, side: _Side) -> None:
        self._client = side
        self._balance()

    def _on_server_connected(self, side: _Side) -> None:
        # Switch to the connection and replay in one step, so that no request is duplicated or lost.
        self._server = side
        side.send(self.replay.unanswered())
        self._balance()

    def drop_server(self) -> None:
        if self._server is not None:
            self._server.drop()

    def drop_client(self) -> None:
        """Close the client's connection, which fails its outstanding requests."""
        if self._client is not None:
            self._client.drop()

    def _from_client(self, side: _Side, received: bytes) -> None:
        try:
            requests = self.replay.requests_in(received)
        except ClientViolation as violation:
            _log.error("The program that serves the device broke the protocol: %s.", violation)
            side.drop()
            return
        if self._server is not None:
            self._server.send(requests)
        self._balance()

    def _from_server(self, side: _Side, received: bytes) -> None:
        assert side is self._server, "a lost connection delivers no more data"
        try:
            replies = self.replay.replies_in(received)
        except ServerViolation as violation:
            _log.warning("Dropping the connection to the daemon: %s.", violation)
            side.drop()
            return
        if self._client is not None:
            self._client.send(replies)
        self._balance()

    def _on_client_lost(self, side: _Side) -> None:
        self._client = None
        self.client_gone.set()

    def _on_server_lost(self, side: _Side) -> None:
        assert side is self._server, "one connection to the server at a time"
        self._server = None
        self.replay.on_server_lost()
        self.server_gone.set()
        self._balance()

    def _balance(self) -> None:
        """Read from each side only while the other side and the replay buffer have space."""
        if self._client is not None:
            server_full = self._server is not None and self._server.paused
            self._client.read(not (self.replay.full or server_full))
        if self._server is not None:
            self._server.read(not (self._client is not None and self._client.paused))
