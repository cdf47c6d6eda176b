"""The web page as a part of the supervisor: started on first use, and following each reload."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack

from repl.api.schema import NodeStatus, VolumeStatus
from repl.config.settings import Config
from repl.messages.errors import ConfigMistake
from repl.node.http.event_ring import EventRing
from repl.node.http.web.access import Access
from repl.node.http.web.cluster import ReadCluster
from repl.node.http.web.feed import Feed
from repl.node.http.web.server import WebServer, read_files
from repl.node.http.web.watch import Replicas
from repl.node.supervisor import file_work
from repl.node.supervisor.listeners.tcp_listener import Serve
from repl.node.supervisor.reload_steps import Commit


class Page:
    """The page of one daemon. Call `open`, `make_serve` if it has an address, then `close`."""

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        volumes: Callable[[], Iterable[VolumeStatus]],
        events: EventRing,
        emit: Callable[..., None],
        read_cluster: ReadCluster | None,
        replicas: Replicas,
    ) -> None:
        self._server = WebServer(Feed(status, volumes, events, read_cluster, replicas), emit)

    async def open(self, config: Config) -> None:
        """Read the token and the certificate. Raises ConfigInvalid."""
        self._server.access = await _access_of(config)

    async def make_serve(self) -> Serve:
        """Start the server, and return the function that serves one listening socket."""
        self._server.files = await file_work.run(read_files)
        await self._server.start()
        return self._server.serve

    async def prepare(self, config: Config, _undo: AsyncExitStack) -> Commit:
        """Read the token and the certificate again, for a reload. Raises ConfigInvalid."""
        access = await _access_of(config)

        async def commit() -> None:
            self._server.access = access

        return commit

    async def close(self) -> None:
        await self._server.close()


async def _access_of(config: Config) -> Access:
    if config.node.web is None:
        return Access()
    try:
        return await file_work.run(Access.load, config.node)
    except ValueError as problem:
        raise ConfigMistake("Cannot serve the web page.", str(problem), config.file) from None
