"""TLS handshakes with one volume's peer, on both dialled and accepted connections.

An existing peer connection stays in use until a new one has authenticated. Until then this module
owns the accepted socket. At most `HANDSHAKES_MAX` are held, and stalled handshakes are evicted so
that they cannot lock the peer out.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable

from nbdserver.net.handshake_slots import HandshakeSlots
from nbdserver.net.listeners import client_origin
from repl.link import causes
from repl.link.causes import LinkCause, LinkFailure
from repl.link.tls import secure
from repl.node.tasks import Tasks
from repl.node.worker_settings import WorkerSettings
from repl.system.background import in_thread
from repl.system.tls.files import Contexts
from repl.system.tls.stream import TlsSocket

#: The most concurrent handshakes on accepted, still unauthenticated connections.
HANDSHAKES_MAX = 8


class PeerTls:
    """The TLS handshakes of one worker. `settings` must have a peer and TLS files."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        accepted: Callable[[TlsSocket], None],
        refused: Callable[[LinkCause], None],
    ) -> None:
        assert settings.tls is not None
        self._loop = loop
        self._settings = settings
        self._contexts = Contexts(settings.tls)
        self._contexts.refresh()
        self._accepted = accepted
        self._refused = refused
        self._handshakes = Tasks()
        self._slots: HandshakeSlots[asyncio.Task[None]] = HandshakeSlots(HANDSHAKES_MAX)

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use new files, pins and timeouts for the handshakes to come."""
        assert settings.tls is not None
        self._settings, self._contexts.files = settings, settings.tls
        # Load them now, so that these are the files to fall back on. Otherwise a handshake does.
        with contextlib.suppress(OSError):
            in_thread(self._contexts.refresh, "load certificates")

    async def encrypt(self, sock: socket.socket) -> TlsSocket:
        """Run the handshake on a socket that this node dialled. Raises LinkFailure or OSError."""
        return await self._secure(sock, server=False)

    def take(self, sock: socket.socket) -> None:
        """Start the handshake on an accepted socket. It ends in `accepted` or `refused`."""
        task = self._handshakes.start(self._handshake(sock), "TLS handshake with the peer")
        task.add_done_callback(self._slots.leave)
        task.add_done_callback(lambda task: sock.close() if task.cancelled() else None)
        evicted = self._slots.enter(task, client_origin(sock), self._loop.time())
        if evicted is not None:
            evicted.cancel()
            why = f"more than {HANDSHAKES_MAX} TLS handshakes were in progress at once"
            self._refused(LinkCause("LINK_TLS_FAILED", why))

    def close(self) -> None:
        """Cancel all handshakes on accepted sockets."""
        self._handshakes.cancel()

    async def _handshake(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        try:
            async with asyncio.timeout(self._settings.timeouts.peer_timeout_s):
                secured = await self._secure(sock, server=True)
        except TimeoutError:
            cause = LinkCause("LINK_SILENT", "it did not finish its TLS handshake in time")
        except OSError as error:
            cause = causes.of_error(error)
        except LinkFailure as failure:
            cause = failure.cause
        else:
            self._accepted(secured)
            return
        sock.close()
        self._refused(cause)

    async def _secure(self, sock: socket.socket, *, server: bool) -> TlsSocket:
        peer = self._settings.peer
        assert peer is not None
        try:
            context = self._contexts.get(server=server)
        except ValueError as error:
            why = f"this node's TLS files cannot be used: {error}"
            raise LinkFailure("LINK_TLS_FILES", why) from error
        return await secure(self._loop, sock, context, peer.name, peer.fingerprint, server=server)
