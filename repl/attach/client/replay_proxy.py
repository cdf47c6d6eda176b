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

from repl.attach.client.handshake import Need, Offer, Send, Steps, serve
from repl.attach.client.replay_buffer import ClientViolation, ReplayBuffer, ServerViolation

WRITE_BUFFER_BYTES_MAX: Final = 1 << 20

_log = logging.getLogger("repl.attach")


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
