"""An HTTP server's TCP connections, with limits on their number, their rate and their idle time.

They share the supervisor's descriptors and processor time with the handshakes of NBD clients and
peers, so visitors must not be able to take much of either.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from repl.system.background import spawn

CONNECTIONS_MAX: Final = 128
#: A connection is closed after this long without an allowed request or an update sent.
IDLE_S: Final = 20.0
#: The pause after each `accept`. A TLS handshake takes a millisecond or two.
ACCEPT_PAUSE_S: Final = 0.005
#: The pause after `accept` has failed, as it does when descriptors run out.
FAILURE_PAUSE_S: Final = 0.5


@dataclass(slots=True)
class _Connection:
    """An accepted socket. Its transport owns it, and closes it when it is shut down."""

    sock: socket.socket
    #: When it was accepted, or last used.
    since_s: float
    was_used: bool = False
    opening: asyncio.Task[None] | None = None


class Connections:
    """The connections to one HTTP server. `on_full` is called when the limit closes one.

    It works on the sockets, because a TLS transport cannot be used any more once it is closing.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.Protocol],
        context: Callable[[], ssl.SSLContext | None],
        on_full: Callable[[], None],
    ) -> None:
        self._protocol = protocol
        self._context = context
        self._on_full = on_full
        self._open: dict[asyncio.BaseProtocol, _Connection] = {}

    async def serve(self, listening: socket.socket) -> None:
        """Accept connections on a listening socket until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, _remote = await loop.sock_accept(listening)
            except OSError:
                await asyncio.sleep(FAILURE_PAUSE_S)
                continue
            self.close_idle()
            if len(self._open) >= CONNECTIONS_MAX:
                self._evict_one()
            protocol = self._protocol()
            self._open[protocol] = connection = _Connection(sock, time.monotonic())
            connection.opening = spawn(loop, self._take(sock, protocol), "open a page's connection")
            await asyncio.sleep(ACCEPT_PAUSE_S)

    def on_used(self, protocol: asyncio.BaseProtocol) -> None:
        """Record an allowed request, or an update that the connection has taken."""
        if (connection := self._open.get(protocol)) is not None:
            connection.since_s, connection.was_used = time.monotonic(), True

    def close_idle(self) -> None:
        """Close the idle connections, and forget those that have ended."""
        oldest_s = time.monotonic() - IDLE_S
        for protocol, connection in list(self._open.items()):
            if connection.since_s < oldest_s or connection.sock.fileno() < 0:
                self._close(protocol)

    def close_all(self) -> None:
        for protocol in list(self._open):
            self._close(protocol)

    async def _take(self, sock: socket.socket, protocol: asyncio.Protocol) -> None:
        loop = asyncio.get_running_loop()
        # A browser ends the handshake if it does not trust the certificate.
        with contextlib.suppress(OSError):
            await loop.connect_accepted_socket(lambda: protocol, sock, ssl=self._context())

    def _evict_one(self) -> None:
        """Close the oldest connection without an allowed request, or else the one longest idle."""
        self._close(min(self._open, key=lambda p: (self._open[p].was_used, self._open[p].since_s)))
        self._on_full()

    def _close(self, protocol: asyncio.BaseProtocol) -> None:
        with contextlib.suppress(OSError):  # it has ended already
            self._open.pop(protocol).sock.shutdown(socket.SHUT_RDWR)
