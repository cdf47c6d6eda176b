"""A server whose exports are files: export lookup, access control, connections and shutdown.

`FileService` ties together a `Server`, its `Connection`s and one `FileBackend` per export. It
replies to NBD_OPT_GO only when all requests of the export's disconnected clients have completed.
This `ReconnectBarrier` keeps a write of an abandoned connection from overwriting data that the same
client writes on a new one.
"""

from __future__ import annotations

import asyncio
import dataclasses
import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final

from nbdserver.admission import Credentials, TlsMode, refusal
from nbdserver.buffers import ByteBudget
from nbdserver.connection import Connection
from nbdserver.counters import TransmissionCounters
from nbdserver.export import ExportInfo, Refusal
from nbdserver.file_backend import FileBackend
from nbdserver.handshake import Agreed
from nbdserver.limits import Limits
from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
from nbdserver.protocol import Option, Reply
from nbdserver.server import Server
from nbdserver.tls import TlsServerFiles

DRAIN_S: Final = 10.0  # how long clients have to read their last replies at shutdown


@dataclasses.dataclass(frozen=True, slots=True)
class _ExportState:
    """One export, its file, and its clients."""

    export: ExportInfo
    backend: FileBackend
    barrier: ReconnectBarrier


class FileService:
    """A set of files served over NBD. Add listeners to `server`.

    If there is only one export, a client that names no export gets it. `clients` maps an export
    name to the certificate names that may use it. An export without any is open to every client.
    Raises ValueError if two exports have the same name.
    """

    def __init__(
        self,
        exports: Sequence[tuple[ExportInfo, FileBackend]],
        limits: Limits | None = None,
        tls: TlsMode = TlsMode.OFF,
        tls_files: TlsServerFiles | None = None,
        clients: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        self._limits = limits or Limits()
        self._clients = clients or {}
        self.server = Server(self, self._on_agreed, self._limits, tls, tls_files)
        self.counters = TransmissionCounters()
        self._budget = ByteBudget(self._limits.total_bytes)
        self._changed = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._exports: dict[str, _ExportState] = {}
        for export, backend in exports:
            if export.name in self._exports:
                raise ValueError(f"two exports are called {export.name!r}")
            barrier = ReconnectBarrier(loop, self._limits.leave_s, self._on_connection_ended)
            self._exports[export.name] = _ExportState(export, backend, barrier)

    @property
    def connections(self) -> set[Connection]:
        """All open connections, and the closed ones that still have requests in flight."""
        each = (exported.barrier.connections for exported in self._exports.values())
        return set().union(*each)

    async def find(self, name: str, option: Option, client: Credentials) -> ExportInfo | Refusal:
        """Return the export called `name`, or the reason to refuse it to `client`.

        For GO and EXPORT_NAME, first waits until no request of a disconnected client of that export
        can take effect any more.
        """
        exported = self._exports.get(name)
        if exported is None and not name and len(self._exports) == 1:
            (exported,) = self._exports.values()
        if exported is None:
            names = ", ".join(ascii(each) for each, _ in await self.list(client))
            return Refusal(Reply.ERR_UNKNOWN, f"unknown export {name!a}; available: {names}")
        refused = refusal(client, self._clients.get(exported.export.name, ()))
        if refused is not None:
            return refused
        if option in (Option.GO, Option.EXPORT_NAME):
            await exported.barrier.clear()
        return exported.export

    async def list(self, client: Credentials) -> Sequence[tuple[str, str]]:
        """Return (name, description) for each export that `client` may use."""
        exports = [exported.export for exported in self._exports.values()]
        return [
            (export.name, export.description)
            for export in exports
            if refusal(client, self._clients.get(export.name, ())) is None
        ]

    def totals(self) -> dict[str, dict[str, Any]]:
        """Return the counters since the start, and the current client counts and budget usage."""
        server, living = self.server, (each for each in self.connections if not each.closed)
        return {
            "handshakes": dataclasses.asdict(server.counters),
            "transmission": dataclasses.asdict(self.counters.with_living(living)),
            "now": {
                "clients": server.clients,
                "handshakes": server.handshakes,
                "held": server.held,
                "bytes_held": self._budget.used_bytes,
            },
        }

    async def drain(self) -> None:
        """Stop accepting clients, reply to received requests, then close connections and files."""
        await self.server.stop()
        for connection in self.connections:
            connection.finish()
        try:
            async with asyncio.timeout(DRAIN_S):
                await self._wait_for_connections()
        except TimeoutError:
            for connection in self.connections:
                connection.abandon("it did not read its last replies before shutdown")
            await self._wait_for_connections()
        for exported in self._exports.values():
            exported.backend.close()
        await self.server.end_tls()

    def _on_agreed(
        self, sock: socket.socket, agreed: Agreed, peer_name: str, wire: socket.socket | None
    ) -> None:
        exported = self._exports[agreed.export.name]
        connection = Connection(
            asyncio.get_running_loop(),
            sock,
            agreed.export,
            exported.backend,
            agreed.leftover,
            self._limits,
            peer_name,
            self._budget,
            agreed.terms,
            self.counters,
            wire,
        )
        exported.barrier.begin(connection)

    def _on_connection_ended(self, connection: Connection) -> None:
        self.server.client_gone()
        self._changed.set()

    async def _wait_for_connections(self) -> None:
        while self.connections:
            self._changed.clear()
            await self._changed.wait()
