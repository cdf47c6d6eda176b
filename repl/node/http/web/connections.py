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
from dataclasses import dataclass
from typing import Final

from aiohttp import web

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


class HttpServer:
    """A server within those limits. Call `start`, `serve` for each socket, then `close`.

    It works on the sockets, because a TLS transport cannot be used any more once it is closing.
    """

    def __init__(self, runner: web.AppRunner) -> None:
        self._runner = runner
        self._open: dict[asyncio.BaseProtocol, _Connection] = {}

    async def start(self) -> None:
        await self._runner.setup()

    async def serve(self, listening: socket.socket) -> None:
        """Accept clients on a listening socket until cancelled, then close the connections."""
        try:
            await self._accept(listening)
        finally:
            # A reload has moved or removed the address, and its clients must not outlive that.
            for protocol in list(self._open):
                self._close(protocol)

    async def close(self) -> None:
        """End the server. Cancel `serve` first. Idempotent."""
        await self._runner.cleanup()

    def _context(self) -> ssl.SSLContext | None:
        """Return the TLS context for the next connection."""
        return None

    def _on_full(self) -> None:
        """Note that the limit has closed a connection."""

    async def _accept(self, listening: socket.socket) -> None:
        assert self._runner.server is not None, "call `start` first"
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, _remote = await loop.sock_accept(listening)
            except OSError:
                await asyncio.sleep(FAILURE_PAUSE_S)
                continue
            self._close_idle()
            if len(self._open) >= CONNECTIONS_MAX:
                self._evict_one()
            protocol = self._runner.server()
            self._open[protocol] = connection = _Connection(sock, time.monotonic())
            connection.opening = spawn(loop, self._take(sock, protocol), "open a page's connection")
            await asyncio.sleep(ACCEPT_PAUSE_S)

    def _on_used(self, protocol: asyncio.BaseProtocol) -> None:
        """Record an allowed request, or an update that the connection has taken."""
        if (connection := self._open.get(protocol)) is not None:
            connection.since_s, connection.was_used = time.monotonic(), True

    def _close_idle(self) -> None:
        """Close the idle connections, and forget those that have ended."""
        oldest_s = time.monotonic() - IDLE_S
        for protocol, connection in list(self._open.items()):
            if connection.since_s < oldest_s or connection.sock.fileno() < 0:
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
