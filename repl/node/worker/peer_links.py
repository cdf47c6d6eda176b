"""A volume's replication links: to its peer, and to a newcomer or the third replica."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import cast

from repl.api.schema import MoveStatus, VolumeStatus
from repl.core import queries
from repl.core.model.liveness import LinkAdvice
from repl.messages.events import Note
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.peer_link import PeerLink
from repl.node.worker_settings import WorkerSettings


class PeerLinks:
    """A `PeerLink` for each node in the settings. The core says which are to be connected."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        *,
        on_change: Callable[[], None],
        on_event: Callable[[Note], None],
    ) -> None:
        self._loop = loop
        self._on_change = on_change
        self._on_event = on_event
        self._engine: DataPath | None = None
        self._links: dict[str, PeerLink] = {}
        #: The nodes that are dialled, and those whose connections are taken.
        self._wanted: tuple[list[str], list[str]] = ([], [])
        self.reconfigure(settings)

    @property
    def names(self) -> list[str]:
        """The nodes that have a link."""
        return list(self._links)

    @property
    def remotes(self) -> dict[str, str]:
        """By node: the other end of the connection to it, if there is one."""
        return {name: link.remote for name, link in self._links.items() if link.remote}

    def use(self, engine: DataPath | None) -> None:
        """Connect `engine` from now on. With None, neither dial nor accept a connection."""
        self._engine = engine
        self._follow_core()

    def _follow_core(self) -> None:
        self._wanted = self._wanted_by_core()
        dialled, accepted = self._wanted
        for name, link in self._links.items():
            link.use(self._engine if name in accepted else None, dials=name in dialled)

    def _wanted_by_core(self) -> tuple[list[str], list[str]]:
        if self._engine is None:
            return [], []
        core = self._engine.volume
        return core.query(queries.wanted_peers), core.query(queries.accepted_peers)

    def reconfigure(self, settings: WorkerSettings, keep: tuple[str, ...] = ()) -> None:
        """Take new settings. The links to the nodes in `keep` stay, even if those lack them."""
        for name in set(self._links).difference(settings.linked_names, keep):
            self._links.pop(name).use(None)
        for name in settings.linked_names:
            if name in self._links:
                self._links[name].reconfigure(settings.towards(name))
            else:
                self._links[name] = PeerLink(
                    self._loop,
                    settings.towards(name),
                    on_change=self._on_change,
                    on_event=self._on_event,
                )
        self._follow_core()

    def take(self, sock: socket.socket, sender: str) -> None:
        """Take an incoming connection whose preamble the supervisor has checked."""
        if sender in self._links:
            self._links[sender].take(sock)
        else:
            sock.close()

    def reconnect(self, name: str) -> None:
        self._links[name].reconnect()

    def on_volume_changed(self) -> None:
        """Note the progress of the handshakes, and which nodes the core wants."""
        for link in self._links.values():
            link.on_volume_changed()
        self._watch_core()

    def _watch_core(self) -> None:
        if len(self._links) > 1 and self._wanted_by_core() != self._wanted:
            self._loop.call_soon(self._follow_core)  # a new connection must not begin in a turn

    def on_note(self, note: Note) -> None:
        """Pass on an event of the data path. That of a handshake gets the connection's source."""
        if note.code == "PEER_CONNECTED" and note.fields["peer"] in self._links:
            source = self._links[note.fields["peer"]].incoming_from
            note = note._replace(fields=note.fields | {"incoming_from": source})
        self._on_event(note)

    def on_lost(self, name: str, reason: str) -> None:
        """Handle the end of a connection."""
        if name in self._links:
            self._links[name].on_lost(name, reason)

    def poll(self) -> None:
        for link in self._links.values():
            link.poll()
        self._watch_core()

    def status(self, engine: DataPath, cut_by: str) -> VolumeStatus:
        """Return the core's status of the volume, with the cause of any trouble with a link."""
        core = engine.volume

        def of_core(advice: LinkAdvice) -> VolumeStatus:
            # The core's status lacks the fields that only the worker knows. The caller adds them.
            return cast(VolumeStatus, core.status(cut_by, advice))

        # A peer that was removed from the cluster while this node was down has no link.
        to_peer = self._links.get("".join(core.peer_names))
        status = of_core(LinkAdvice()) if to_peer is None else to_peer.status(of_core, cut_by)
        to_extra, replicas = self._links.get(core.extra_name), status["replicas"]
        if to_extra is not None and replicas is not None and replicas["third"] is not None:
            to_extra.describe_third(replicas["third"], cut_by)
        elif to_extra is not None:
            why = f"{cut_by} disconnected the volume" if cut_by else to_extra.why_apart()
            status["move"] = cast(MoveStatus, core.query(queries.move, why))
        return status
