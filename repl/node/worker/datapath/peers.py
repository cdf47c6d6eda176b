"""The replication connections of a data path: their lifetime, and the frames in both directions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from nbdserver.requests import Request
from repl.core import wire
from repl.core.model.outbox import SendJob
from repl.core.model.states import Ending
from repl.core.volume import Volume
from repl.core.wire import Frame, PeerError, Type
from repl.link.connection import PeerConnection
from repl.link.framed_socket import Owner, Piece
from repl.node.worker.datapath.busy_poll import BusyPoll
from repl.node.worker.datapath.lane.driver import LaneDriver
from repl.node.worker.datapath.latency import ReplicaLatency
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.resync_reads import ResyncReader
from repl.node.worker.datapath.turns import Turns

_WRITE_FRAME: Final = Type.WRITE


class Peers:
    """The connections of one volume to its peers.

    `connections` holds those in use, by the peer's name. Other parts read it, and only this class
    changes it. `on_lost` gets the peer's name and the reason when a connection has ended.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        volume: Volume,
        turns: Turns,
        connections: dict[str, PeerConnection],
        *,
        applier: Applier,
        resync_reader: ResyncReader,
        pacer: Pacer,
        lane: LaneDriver,
        spin: BusyPoll,
        latency: ReplicaLatency,
        on_lost: Callable[[str, str], None],
    ) -> None:
        self._loop = loop
        self._volume = volume
        self._turns = turns
        self.connections = connections
        self._applier = applier
        self._resync_reader = resync_reader
        self._pacer = pacer
        self._lane = lane
        self._spin = spin
        self._latency = latency
        self._on_lost = on_lost
        #: New connections that wait until the disk has ended the writes of earlier ones.
        self._arrived: dict[str, PeerConnection] = {}
        #: Whether a connection has stopped receiving, because too much waits for the disk.
        self._has_paused_peer = False

    # Connecting and disconnecting.

    def add(self, name: str, peer: PeerConnection) -> None:
        """Start using a new connection to a peer.

        An existing connection is closed first, and its unapplied frames are discarded. The
        handshake begins when none of its frames is on the disk any more.
        """
        arrived = self._arrived.pop(name, None)
        if arrived is not None:
            arrived.close()
        old = self.connections.pop(name, None)
        self._turns.begin()
        if old is not None:
            old.close()
            self._applier.discard(name)
            self._volume.peer_down(name, "replaced by a newer connection")
            self._turns.run()
        self._arrived[name] = peer
        self._start_arrived()

    def _start_arrived(self) -> None:
        while self._arrived and not self._applier.orphans:
            name, peer = self._arrived.popitem()
            self.connections[name] = peer
            peer.on_window = partial(self._on_window, name)
            self._lane.watch(peer)
            self._pacer.on_connected(name)
            if name != self._volume.extra_name:
                self._latency.on_connected()
            self._volume.peer_up(name)
            peer.start()
            self._turns.run()

    def drop(self, name: str, reason: str) -> None:
        """Ask the core to end the connection to a peer, if there is one."""
        arrived = self._arrived.pop(name, None)
        if arrived is not None:
            arrived.close()
            self._loop.call_soon(self._on_lost, name, reason)
        if name in self.connections:
            self._turns.begin()
            self._volume.drop_peer(name, reason)
            self._turns.run()

    def on_dropped(self, name: str, reason: str, ending: Ending) -> None:
        """Close a connection that the core has ended."""
        self._applier.discard(name)
        peer = self.connections.pop(name, None)
        if peer is not None:
            peer.ending = ending
            peer.close()
            self._loop.call_soon(self._on_lost, name, reason)

    def on_connection_lost(self, name: str, peer: PeerConnection, reason: str) -> None:
        """Run a turn for a connection that has broken, or that the peer has closed."""
        if self.connections.get(name) is not peer:
            return
        del self.connections[name]
        self._turns.begin()
        self._applier.discard(name)
        self._volume.peer_down(name, reason, broken=peer.broken)
        self._turns.run()
        self._on_lost(name, reason)

    def close(self) -> None:
        """Close all connections without telling the core."""
        for peer in [*self.connections.values(), *self._arrived.values()]:
            peer.close()

    # Receiving.

    def on_frames(self, name: str, peer: PeerConnection, frames: list[Frame]) -> None:
        """Run a turn for frames received from a peer."""
        if self.connections.get(name) is not peer:
            return
        self._turns.begin()
        volume = self._volume
        if name != volume.extra_name:
            self._latency.on_received(frames, volume.now)
        self._lane.on_python_frames(frames)
        try:
            volume.peer_frames(name, frames)
        except PeerError as error:
            volume.peer_broke_protocol(name, error)
        self._turns.run()
        if (self._applier.busy or volume.backlog(name)) and not peer.closed:
            peer.keep_received()
            if self._applier.is_full:
                self._has_paused_peer = True
                peer.pause_receiving()
        size_bytes = 0
        for frame in frames:
            size_bytes += frame[3]
        self._spin.after_turn(volume.now, len(frames), size_bytes)

    def after_disk_results(self) -> None:
        """Start or resume the connections that have waited for the disk, if they may go on."""
        if self._arrived:
            self._start_arrived()
        if self._has_paused_peer and not self._applier.is_full:
            self._has_paused_peer = False
            for peer in self.connections.values():
                peer.resume_receiving()

    def tick(self) -> None:
        """Tell the core if this node does not listen to its peers, because its disk is behind."""
        if self._applier.is_full:
            for name in self.connections:
                self._volume.peer_unheard(name)

    # Sending.

    def send(self, jobs_by_peer: dict[str, list[SendJob]]) -> None:
        """Send the core's frames. Those for a peer without a connection are discarded."""
        volume = self._volume
        for name, jobs in jobs_by_peer.items():
            peer = self.connections.get(name)
            if peer is not None:
                is_extra = name == volume.extra_name
                copies = is_extra and not volume.has_follower
                _send_frames(peer, jobs, self._resync_reader, copies)
                if not is_extra:
                    self._latency.on_sent(jobs, volume.now)

    def _on_window(self, name: str) -> None:
        self._pacer.on_window(name)
        if self._pacer.is_waiting:
            self._turns.run_without_input()


def _send_frames(
    peer: PeerConnection, jobs: list[SendJob], resync_reader: ResyncReader, copies: bool
) -> None:
    """Send `jobs` in order. `resync_reader` supplies the payloads of resync writes.

    Each payload is sent from the buffer into which it was received or read. With `copies`, a
    client's is copied, so that a slow connection holds none of the client's buffers.
    """
    pieces: list[Piece] = []
    owners: list[Owner] = []
    for job in jobs:
        kind = job.kind
        offset = job.offset
        length = job.length
        source = job.source
        payload: Any = b""
        if kind is _WRITE_FRAME:
            assert isinstance(source, Request) and source.payload is not None
            payload = source.payload
            if length != source.length:
                start = offset - source.offset
                payload = payload[start : start + length]
            if copies:
                payload = bytes(payload)
            elif source.chunk is not None:
                owners.append(source.chunk)
        elif kind is Type.RESYNC_WRITE and not isinstance(source, bytes):
            payload = resync_reader.take(source, owners)
        elif source is not None:
            payload = source
        pieces.append(
            wire.encode_header(kind, payload, job.seq, offset, length, job.generation, job.flags)
        )
        if payload:
            pieces.append(payload)
    peer.send(pieces, owners)
