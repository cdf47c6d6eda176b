"""The monitor's own connection to the daemon, beside a driver that connects by itself."""

from __future__ import annotations

import asyncio
import socket


class IdleLink:
    """Holds a connection that carries no request, to notice its end. It matches `RelayLink`."""

    def __init__(self) -> None:
        self._server: socket.socket | None = None
        #: Never set, because no program serves the device.
        self.client_gone = asyncio.Event()
        self.server_gone = asyncio.Event()
        self.server_gone.set()

    async def take_server(self, sock: socket.socket) -> None:
        """Keep a negotiated connection until the daemon closes it or sends anything."""
        assert self._server is None, "one connection to the server at a time"
        self._server = sock
        self.server_gone.clear()
        asyncio.get_running_loop().add_reader(sock.fileno(), self.drop_server)

    def drop_server(self) -> None:
        """Close the connection, if there is one."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server.fileno())
            self._server.close()
            self._server = None
            self.server_gone.set()
