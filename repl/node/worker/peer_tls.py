"""TLS handshakes with one volume's peer, on both dialled and accepted connections.

An existing peer connection stays in use until a new one has authenticated. Until then this module
owns the accepted socket. At most `HANDSHAKES_MAX` are held, and stalled handshakes are evicted so
that they cannot lock the peer out.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

from nbdserver.net.handshake_slots import HandshakeSlots
from nbdserver.net.listeners import client_origin
from repl.background import spawn
from repl.link.tls import TlsFailure, TlsRefusal, TlsSocket, secure
from repl.node.worker_settings import WorkerSettings

#: The most concurrent handshakes on accepted, still unauthenticated connections.
HANDSHAKES_MAX = 8


class PeerTls:
    """The TLS handshakes of one worker. `settings` must have a peer and TLS files."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        accepted: Callable[[TlsSocket], None],
        refused: Callable[[str], None],
    ) -> None:
        assert settings.tls is not None and settings.peer is not None
        self._loop = loop
        self._files = settings.tls
        self._peer = settings.peer.name
        self._fingerprint = settings.peer.fingerprint
        self._timeout_s = settings.timeouts.peer_timeout_s
        self._refusal: TlsRefusal | None = None
        self._accepted = accepted
        self._refused = refused
        self._handshakes: set[asyncio.Task[None]] = set()
        self._slots: HandshakeSlots[asyncio.Task[None]] = HandshakeSlots(HANDSHAKES_MAX)

    async def encrypt(self, sock: socket.socket) -> TlsSocket:
        """Run the handshake on a socket that this node dialled. Raises TlsFailure or OSError."""
        try:
            return await self._secure(sock, server=False)
        except TlsRefusal as refusal:
            self._refusal = refusal
            raise

    def take_refusal(self) -> TlsRefusal | None:
        """Return and clear the peer's refusal of the last dialled connection, if there was one."""
        refusal, self._refusal = self._refusal, None
        return refusal

    def take(self, sock: socket.socket) -> None:
        """Start the handshake on an accepted socket. It ends in `accepted` or `refused`."""
        task = spawn(self._loop, self._handshake(sock), "TLS handshake with the peer")
        self._handshakes.add(task)
        task.add_done_callback(self._handshakes.discard)
        task.add_done_callback(self._slots.leave)
        task.add_done_callback(lambda task: sock.close() if task.cancelled() else None)
        evicted = self._slots.enter(task, client_origin(sock), self._loop.time())
        if evicted is not None:
            evicted.cancel()
            self._refused(f"more than {HANDSHAKES_MAX} TLS handshakes were in progress at once")

    def close(self) -> None:
        """Cancel all handshakes on accepted sockets."""
        for task in self._handshakes:
            task.cancel()

    async def _handshake(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        try:
            async with asyncio.timeout(self._timeout_s):
                secured = await self._secure(sock, server=True)
        except (OSError, TimeoutError, TlsFailure) as error:
            sock.close()
            self._refused(str(error) or "it did not finish its TLS handshake in time")
            return
        self._accepted(secured)

    async def _secure(self, sock: socket.socket, *, server: bool) -> TlsSocket:
        return await secure(
            self._loop, sock, self._files, self._peer, self._fingerprint, server=server
        )
