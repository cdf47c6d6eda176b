"""Serving a discarded version as a read-only NBD export on a Unix socket."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from nbdserver import (
    Agreed,
    ByteBudget,
    Connection,
    Credentials,
    ExportInfo,
    Limits,
    Option,
    ReconnectBarrier,
    Refusal,
    Reply,
    Request,
    Responder,
    Server,
)
from nbdserver.disk.threads import IoThreads
from nbdserver.protocol import NBD_CMD_READ, NBD_EIO
from repl.disk.undo.version import Version, VersionGone

SOCKET_MODE: Final = 0o600


async def serve(version: Version, name: str, path: Path, on_ready: Callable[[], None]) -> None:
    """Serve until SIGINT or SIGTERM. Raises ListenError, and VersionGone when a read finds that."""
    loop = asyncio.get_running_loop()
    export = _Export(loop, version, name)
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, export.ended.set)
    try:
        export.server.listen_unix(path, SOCKET_MODE)
        on_ready()
        await export.ended.wait()
    finally:
        await export.close()
    if export.failure is not None:
        raise export.failure


class _Export:
    """The server's `Lookup` and `Backend`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, version: Version, name: str) -> None:
        self._loop = loop
        self._version = version
        self._info = ExportInfo(name, version.size_bytes, read_only=True, can_multi_conn=True)
        self._limits = Limits()
        self._budget = ByteBudget(self._limits.total_bytes)
        self._threads = IoThreads(loop, "undo", 4)
        self.server = Server(self, self._on_agreed, self._limits)
        self._clients = ReconnectBarrier(
            loop, self._limits.leave_s, lambda _gone: self.server.client_gone()
        )
        self.ended = asyncio.Event()
        self.failure: VersionGone | None = None

    async def find(self, name: str, option: Option, client: Credentials) -> ExportInfo | Refusal:
        if name in ("", self._info.name):
            return self._info
        return Refusal(Reply.ERR_UNKNOWN, f"the only export here is {self._info.name}")

    async def list(self, client: Credentials) -> Sequence[tuple[str, str]]:
        return [(self._info.name, "")]

    def _on_agreed(
        self, sock: socket.socket, agreed: Agreed, peer_name: str, wire: socket.socket | None
    ) -> None:
        connection = Connection(
            self._loop,
            sock,
            agreed.export,
            self,
            agreed.leftover,
            self._limits,
            peer_name,
            self._budget,
            agreed.terms,
        )
        self._clients.begin(connection)

    def submit(self, connection: Responder, requests: Sequence[Request]) -> None:
        for request in requests:
            if request.command == NBD_CMD_READ:
                done = partial(self._on_read, connection, request)
                self._threads.run(self._version.read, request.offset, request.length, done=done)
            else:
                connection.reply(request)  # FLUSH and CACHE have nothing to do
        connection.send_replies()

    def _on_read(
        self,
        connection: Responder,
        request: Request,
        data: bytearray | None,
        error: Exception | None,
    ) -> None:
        if data is not None:
            connection.reply(request, 0, data)
        else:
            connection.reply(request, NBD_EIO, text=str(error))
        connection.send_replies()
        if isinstance(error, VersionGone):
            self.failure = error
            self.ended.set()

    def disconnected(self, connection: Responder) -> None:
        """A read in flight ends by itself."""

    async def close(self) -> None:
        await self.server.stop()
        for connection in list(self._clients.connections):
            connection.abandon("the export ends")
        self._threads.close()
