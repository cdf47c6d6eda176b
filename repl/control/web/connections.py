"""The page's TCP connections, with limits on their number, their rate and their idle time.

They share the supervisor's descriptors and processor time with the handshakes of NBD clients and
peers, so visitors must not be able to take much of either.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections.abc import Callable
from typing import Final

from repl.background import spawn

CONNECTIONS_MAX: Final = 128
#: A connection is closed after this long without an allowed request or an update sent.
IDLE_S: Final = 20.0
#: The pause after each `accept`. A TLS handshake takes a millisecond or two.
ACCEPT_PAUSE_S: Final = 0.005
#: The pause after `accept` has failed, as it does when descriptors run out.
FAILURE_PAUSE_S: Final = 0.5


class Connections:
    """The connections to one HTTP server. `on_full` is called when the limit closes one."""

    def __init__(
        self,
        protocol: Callable[[], asyncio.Protocol],
        context: Callable[[], ssl.SSLContext | None],
        on_full: Callable[[], None],
    ) -> None:
        self._protocol = protocol
        self._context = context
        self._on_full = on_full
        #: The tasks of the connections that are in their TLS handshake, oldest first.
        self._opening: list[asyncio.Task[None]] = []
        #: When each open connection was accepted or last used, and whether it was used at all.
        self._open: dict[asyncio.Transport, tuple[bool, float]] = {}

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
            if len(self._opening) + len(self._open) >= CONNECTIONS_MAX:
                self._evict_one()
            self._opening.append(spawn(loop, self._take(sock), "open a connection of the page"))
            await asyncio.sleep(ACCEPT_PAUSE_S)

    def on_used(self, transport: asyncio.Transport | None) -> None:
        """Record an allowed request, or an update that the connection has taken."""
        if transport is not None and transport in self._open:
            self._open[transport] = (True, time.monotonic())

    def close_idle(self, idle_s: float | None = None) -> None:
        """Close the idle connections, and forget those that have ended."""
        oldest_s = time.monotonic() - (IDLE_S if idle_s is None else idle_s)
        self._opening = [task for task in self._opening if not task.done()]
        for transport, (_, used_s) in list(self._open.items()):
            if used_s < oldest_s or (transport.is_closing() and not _has_unsent(transport)):
                self._abort(transport)

    def close_all(self) -> None:
        for task in self._opening:
            task.cancel()
        self.close_idle(-math.inf)

    async def _take(self, sock: socket.socket) -> None:
        loop, context = asyncio.get_running_loop(), self._context()
        timeout_s = None if context is None else IDLE_S
        # A browser ends the handshake if it does not trust the certificate.
        with contextlib.suppress(OSError):
            transport, _ = await loop.connect_accepted_socket(
                self._protocol, sock, ssl=context, ssl_handshake_timeout=timeout_s
            )
            self._open[transport] = (False, time.monotonic())

    def _evict_one(self) -> None:
        """Close a connection that has made no allowed request, or else the one longest idle."""
        idlest = min(self._open, key=self._open.__getitem__, default=None)
        if idlest is None or (self._opening and self._open[idlest][0]):
            self._opening.pop(0).cancel()
        else:
            self._abort(idlest)
        self._on_full()

    def _abort(self, transport: asyncio.Transport) -> None:
        del self._open[transport]
        transport.abort()


def _has_unsent(transport: asyncio.Transport) -> bool:
    return transport.get_write_buffer_size() > 0
