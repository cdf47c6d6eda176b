"""The gateway of a served volume, from start to stop: its link's connections and its timer."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from repl.messages.events import Note
from repl.node.worker.connector import Connector
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.forwarding.attempts import original_of
from repl.node.worker.forwarding.backend import ForwardingBackend
from repl.node.worker.forwarding.report import GatewayReport
from repl.node.worker_settings import WorkerSettings

TICK_S: Final = 0.2


class Forwarding:
    """Everything that `export = "any"` adds to a worker. It outlives a reopening of the volume."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        data_path: DataPath,
        random_id: Callable[[], int],
        *,
        on_change: Callable[[], None],
        on_event: Callable[[Note], None],
    ) -> None:
        self._loop = loop
        self._on_change = on_change
        self.backend = ForwardingBackend(
            loop,
            data_path,
            settings.nbd_limits,
            random_id,
            on_change=self._on_backend_changed,
            on_closed=lambda reason, names: self.report.on_closed(reason, names),
            on_link_lost=self._on_link_lost,
        )
        self.report: GatewayReport = GatewayReport(
            settings, self.backend, data_path.volume.timeouts, on_event
        )
        self._is_enabled = False
        self._peer_forwards: bool | None = None
        #: The node at the other end of the link, or "".
        self.peer_name = "".join(settings.peer_names)
        self._connector = self._new_connector(settings) if self.peer_name else None
        self._timer = loop.call_later(TICK_S, self._tick)
        self.use(data_path)

    def _new_connector(self, settings: WorkerSettings) -> Connector:
        return Connector(
            self._loop,
            settings,
            forwarding=True,
            is_connected=lambda: self.backend.link is not None,
            ping=self._ping,
            connected=lambda sock, _is_dialled: self.backend.add_link(sock),
            failed=lambda _source, cause: self._on_failure(cause.why),
        )

    def _ping(self) -> Callable[[], bool]:
        """Return a test of whether more arrives on the link. Each side pings at every tick."""
        link = self.backend.link
        assert link is not None
        received_bytes = link.received_bytes
        return lambda: link.received_bytes > received_bytes

    def use(self, data_path: DataPath | None) -> None:
        """Take the volume's data path before its first hello, or None when it closes."""
        if data_path is not None:
            data_path.volume.enable_forwarding()
            data_path.limiter.original_of = original_of
        self.backend.data_path = data_path

    def close(self) -> None:
        """Close the clients and the link for good."""
        self._timer.cancel()
        self.backend.abandon_clients()
        self.enable_link(False)

    def on_volume_changed(self) -> None:
        """Act on a change of the local volume."""
        self.backend.on_volume_changed()
        self._watch_peer()

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        self.backend.tick()
        self._watch_peer()
        link = self.backend.link
        if link is not None and link.is_proven:
            self.report.link_failure = ""
            if self._connector is not None:
                self._connector.established()
        self.report.update()

    def _on_backend_changed(self) -> None:
        backend = self.backend
        if backend.data_path is not None:
            riding = (each.peer_name for each, pinned in backend.clients.items() if not pinned)
            backend.data_path.clients.other_names = sorted(riding)
        self.report.update()
        self._on_change()

    # The link's connections.

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use new settings for the links to come. The current one stays, unless the peer is new."""
        if self._connector is None or settings.peer is None:
            return
        if settings.peer.name == self.peer_name:
            self._connector.reconfigure(settings)
            return
        self._connector.allow(accepts=False, dials=False)
        self.peer_name = settings.peer.name
        self.report.on_peer_changed(self.peer_name)
        self.backend.on_peer_changed(self.peer_name)
        self._connector = self._new_connector(settings)
        self._update_connector()

    @property
    def remote(self) -> str:
        """`Connector.remote`; "" without a link."""
        return self._connector.remote if self._connector and self.backend.link else ""

    def reconnect(self) -> None:
        """Replace the link. The requests that it leaves unanswered are sent again."""
        self.backend.drop_link()
        self._update_connector()

    def enable_link(self, is_enabled: bool) -> None:
        """Allow the link, or close it and keep it closed."""
        self._is_enabled = is_enabled
        if not is_enabled:
            self.backend.drop_link()
        self._update_connector()

    def take(self, sock: socket.socket) -> None:
        """Take an incoming link whose preamble the supervisor has checked."""
        if self._connector is None:
            sock.close()
        else:
            self._connector.take(sock)

    def _on_link_lost(self, reason: str) -> None:
        self._on_failure(reason)
        self._update_connector()

    def _on_failure(self, reason: str) -> None:
        self.report.link_failure = reason

    def _watch_peer(self) -> None:
        """Dial at once when replication has found the peer, unless it would refuse the link."""
        peer_forwards = self.backend.gateway.view.peer_forwards
        if peer_forwards is not self._peer_forwards:
            self._peer_forwards = peer_forwards
            if self._connector is not None and peer_forwards:
                self._connector.hurry()
            self._update_connector()

    def _update_connector(self) -> None:
        if self._connector is not None:
            dials = self._is_enabled and self._peer_forwards is not False
            self._connector.allow(accepts=self._is_enabled, dials=dials)
