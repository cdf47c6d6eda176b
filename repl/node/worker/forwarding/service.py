"""The gateway of a served volume, from start to stop: its link's connections and its timer."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from repl.core.forwarding import view as views
from repl.events import Note
from repl.link.dialer import Dialer
from repl.link.preamble import Preamble
from repl.link.tls import TlsSocket
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.forwarding.backend import ForwardingBackend
from repl.node.worker.forwarding.report import Report
from repl.node.worker.peer_tls import PeerTls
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
        self.report: Report = Report(settings, self.backend, data_path.volume.timeouts, on_event)
        self._is_enabled = False
        self._peer_forwards: bool | None = None
        peer = settings.peer
        has_tls = peer is not None and settings.tls is not None
        self._tls = PeerTls(loop, settings, self._add_link, self._on_failure) if has_tls else None
        self._dialer: Dialer | None = None
        if peer is not None and settings.node < peer.name:
            self._dialer = Dialer(
                loop,
                Preamble(settings.volume.name, settings.node, peer.name, has_tls, forwarding=True),
                [(address.host, address.port) for address in peer.addresses],
                self._add_link,
                self._on_failure,
                connect_timeout_s=settings.timeouts.connect_timeout_s,
                backoff_max_s=settings.timeouts.reconnect_backoff_max_s,
                encrypt=None if self._tls is None else self._tls.encrypt,
            )
        self._timer = loop.call_later(TICK_S, self._tick)
        self.use(data_path)

    def use(self, data_path: DataPath | None) -> None:
        """Take the volume's data path before its first hello, or None when it closes."""
        if data_path is not None:
            views.enable(data_path.volume)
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
            if self._dialer is not None:
                self._dialer.established()
        self.report.update()

    def _on_backend_changed(self) -> None:
        backend = self.backend
        if backend.data_path is not None:
            riding = (each.peer_name for each, pinned in backend.clients.items() if not pinned)
            backend.data_path.other_client_names = sorted(riding)
        self.report.update()
        self._on_change()

    # The link's connections. The node that dials for replication dials the link too.

    def enable_link(self, is_enabled: bool) -> None:
        """Allow the link, or close it and keep it closed."""
        self._is_enabled = is_enabled
        if not is_enabled:
            self.backend.drop_link()
            if self._tls is not None:
                self._tls.close()
        self._update_dialer()

    def take_link(self, sock: socket.socket) -> None:
        """Take an incoming link whose preamble the supervisor has checked."""
        if self._dialer is not None or not self._is_enabled:
            sock.close()
        elif self._tls is not None:
            self._tls.take(sock)
        else:
            self._add_link(sock)

    def _add_link(self, sock: socket.socket | TlsSocket) -> None:
        self.backend.add_link(sock)

    def _on_link_lost(self, reason: str) -> None:
        self._on_failure(reason)
        self._update_dialer()

    def _on_failure(self, reason: str) -> None:
        self.report.link_failure = reason

    def _watch_peer(self) -> None:
        """Dial at once when replication has found the peer, unless it would refuse the link."""
        peer_forwards = self.backend.gateway.view.peer_forwards
        if peer_forwards is not self._peer_forwards:
            self._peer_forwards = peer_forwards
            if self._dialer is not None and peer_forwards:
                self._dialer.hurry()
            self._update_dialer()

    def _update_dialer(self) -> None:
        if self._dialer is None:
            return
        if self._is_enabled and self._peer_forwards is not False and self.backend.link is None:
            self._dialer.start()
        else:
            self._dialer.stop()
