"""Two real data paths on one event loop, with the test between them.

Each has a real file in direct mode and real sockets. With TLS, each has a session with the test,
which therefore sees every frame, and can forge and damage them.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from unittest import mock

from nbdserver.buffers import ByteBudget
from nbdserver.connection import Connection
from nbdserver.export import ExportInfo, Writers
from nbdserver.latency import RequestLatency
from nbdserver.limits import Limits
from nbdserver.terms import ReplyStyle, Terms
from repl.core import actions, wire
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.states import Phase
from repl.core.model.throttle import ResyncPriority, ThrottleSettings
from repl.core.model.timeouts import Timeouts
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.disk.replica.open import open_replica
from repl.link.connection import PeerConnection
from repl.node.clock import volume_now_s
from repl.node.event_loop import VARIABLE, new_event_loop
from repl.node.worker.datapath.lane.event_loop import new_watched_loop
from repl.node.worker.datapath.loop import DataPath
from repl.system.tls.stream import TlsSocket
from tests.fuzz.inputs import Unlike, claim
from tests.fuzz.lane.client import Client, Exchange, Request, write
from tests.fuzz.lane.socket_end import SocketEnd, socket_pair, tls_sessions
from tests.support.patience import PATIENCE

SIZE_BYTES: Final = 12 << 20
DEADLINE_S: Final = 20.0 * PATIENCE
POLL_S: Final = 0.001
SMALL_BUFFER_BYTES: Final = 16 << 10
#: No peer is dropped for slowness, and a primary goes on at once without one that it has lost.
TIMEOUTS: Final = Timeouts(peer_timeout_s=600, reconnect_grace_s=0.0)
#: The write that wakes the lanes. It changes nothing when it is repeated.
WARM_UP: Final = write(0, b"w" * 4096)

_Result = TypeVar("_Result")


@dataclass(frozen=True)
class Setup:
    """What a pair is made with."""

    has_lane: bool = True
    event_loop: str = "uvloop"
    has_tls: bool = False
    is_link_tcp: bool = False
    are_clients_tcp: bool = False
    #: The nodes' sockets refuse output early.
    has_small_buffers: bool = False
    spins: bool = False
    limits: Limits = field(default_factory=Limits)
    writers: Writers = "many"
    #: By node: the folder for its backing, if that is not the pair's own.
    disks: dict[str, Path] = field(default_factory=dict)
    seed: int = 0


class Node:
    """One replica."""

    def __init__(self, name: str, peer_name: str, folder: Path, setup: Setup) -> None:
        self.peer_name = peer_name
        state_dir = folder / name
        state_dir.mkdir()
        self.path = setup.disks.get(name, folder) / f"{folder.name}-{name}.img"
        new_id = partial(next, itertools.count(1000 * ord(name[0])))
        self._files = open_replica(
            str(state_dir), "r0", SIZE_BYTES, str(self.path), (peer_name,), new_id
        )
        self.volume = Volume(
            "r0",
            name,
            self._files.record,
            self._files.maps,
            boot_id="test",
            random_id=new_id,
            now_s=volume_now_s(),
            wall_clock_s=int(time.time()),
            timeouts=TIMEOUTS,
            throttle_settings=ThrottleSettings(priority=ResyncPriority.REDUNDANCY),
        )
        self.peer = self.volume.state.peers[peer_name]
        #: Why its connections to the peer have ended.
        self.losses: list[str] = []
        self.engine = DataPath(
            asyncio.get_running_loop(),
            self.volume,
            self._files,
            on_note=lambda _note: None,
            on_change=lambda: None,
            on_lost=lambda _name, reason: self.losses.append(reason),
            on_fatal=lambda reason: claim(False, reason),
            limits=setup.limits,
            spin=setup.spins,
            direct=True,
        )
        self.share = self.engine.lane.share
        self.volume.snapshots.configure(4 * SIZE_BYTES)
        self.engine.verify_host.open(str(state_dir))
        self.engine.start()

    def __str__(self) -> str:
        peer = self.peer
        watermarks = (peer.sent_seq, peer.acked_seq, peer.durable_seq)
        seen = (peer.phase, watermarks, self.volume.failed, self.losses, self.share.reason)
        return f"{self.volume.node}: {seen}"

    def content(self) -> bytes:
        """Return what the backing holds."""
        return self.path.read_bytes()

    def close(self) -> None:
        if not self.engine.closed:
            self.engine.close()
            self._files.close()


class Tap:
    """A node's connection to its peer, which ends at the test."""

    def __init__(self, node: Node, setup: Setup) -> None:
        ours, theirs = socket_pair(setup.is_link_tcp)
        theirs.setblocking(False)
        their_tls, our_tls = tls_sessions() if setup.has_tls else (None, None)
        self.end = SocketEnd(ours, setup.seed, self._parse, our_tls)
        #: The tap that gets the node's frames, and the end of its connection.
        self.forwards_to: Tap | None = None
        #: The node's frames, without their payloads.
        self.frames: list[wire.Header] = []
        self.last_ack = wire.Header(wire.Type.ACK, 0, 0, 0, 0, 0, 0, 0)
        self.connection = PeerConnection(
            asyncio.get_running_loop(),
            theirs if their_tls is None else TlsSocket(theirs, *their_tls),
            partial(node.engine.peers.on_frames, node.peer_name),
            partial(node.engine.peers.on_connection_lost, node.peer_name),
            TIMEOUTS.peer_timeout_s,
        )
        if setup.has_small_buffers:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SMALL_BUFFER_BYTES)
        node.engine.peers.add(node.peer_name, self.connection)

    def _parse(self) -> None:
        received = self.end.received
        while len(received) >= wire.HEADER_BYTES:
            header = wire.decode_header(received)
            size_bytes = wire.HEADER_BYTES + header.payload_bytes
            if len(received) < size_bytes:
                break
            message = bytes(received[:size_bytes])
            del received[:size_bytes]
            wire.verify(header, message, message[wire.HEADER_BYTES :])
            self._note(header)
            if self.forwards_to is not None:
                self.forwards_to.end.send(message)
        if self.end.has_ended and self.forwards_to is not None:
            self.forwards_to.end.close()

    def _note(self, header: wire.Header) -> None:
        self.frames.append(header)
        if header.type is wire.Type.ACK:
            last = self.last_ack
            is_newer = header.seq >= last.seq and header.offset >= last.offset
            claim(is_newer and header.offset <= header.seq, f"{header} after {last}")
            self.last_ack = header


class Pair:
    """The primary `alpha` and the secondary `beta`, once `start` has returned."""

    def __init__(self, folder: Path, setup: Setup) -> None:
        self.setup = setup
        self._loop = asyncio.get_running_loop()
        self._raised: list[BaseException] = []
        self._loop.set_exception_handler(lambda _loop, context: self._on_exception(context))
        self._ends: list[SocketEnd] = []
        self._clients: list[Client] = []
        self.latency = RequestLatency()
        self.budget = ByteBudget(setup.limits.total_bytes)
        self.alpha = Node("alpha", "beta", folder, setup)
        self.beta = Node("beta", "alpha", folder, setup)
        self.connect()

    def _on_exception(self, context: dict[str, object]) -> None:
        error = context.get("exception")
        self._raised.append(error if isinstance(error, BaseException) else AssertionError(context))

    async def start(self) -> None:
        await self.until(lambda: self.is_in_sync, "the nodes are connected")
        await self.command(actions.Promote(PromoteRequest()))

    def connect(self) -> None:
        """Give the nodes a new connection."""
        self.alpha_tap = Tap(self.alpha, self.setup)
        self.beta_tap = Tap(self.beta, self.setup)
        self.alpha_tap.forwards_to = self.beta_tap
        self.beta_tap.forwards_to = self.alpha_tap
        self._ends += (self.alpha_tap.end, self.beta_tap.end)

    async def resync(self) -> None:
        """Connect until the nodes are in sync. The primary may drop a peer that returns at once."""
        while not self.is_in_sync:
            self.connect()
            await self.until(lambda: self.is_in_sync or self.beta_tap.end.has_ended, "a resync")

    @property
    def is_in_sync(self) -> bool:
        return all(node.peer.phase is Phase.ESTABLISHED for node in (self.alpha, self.beta))

    def client(self, style: ReplyStyle = ReplyStyle.SIMPLE) -> Client:
        """Connect a new client to the primary."""
        setup = self.setup
        ours, theirs = socket_pair(setup.are_clients_tcp)
        if setup.has_small_buffers:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SMALL_BUFFER_BYTES)
        theirs.setblocking(False)
        their_tls, our_tls = tls_sessions() if setup.has_tls else (None, None)
        export = ExportInfo("r0", SIZE_BYTES, writers=setup.writers)
        connection = Connection(
            self._loop,
            theirs,
            export,
            self.alpha.engine.clients,
            limits=setup.limits,
            budget=self.budget,
            terms=Terms(style),
            tls=their_tls and TlsSocket(theirs, *their_tls),
        )
        connection.latency = self.latency
        self.alpha.engine.clients.add(connection)
        client = Client(ours, connection, setup.seed + len(self._ends), our_tls)
        self._ends.append(client.end)
        self._clients.append(client)
        return client

    async def warm_up(self, client: Client) -> None:
        """Write once, and with the lane until it has carried that write on each connected node."""
        nodes = (self.alpha, self.beta) if self.is_in_sync else (self.alpha,)
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            before = [node.share.carried for node in nodes]
            claim((await self.ask(client, WARM_UP)).has_succeeded, "the first write has failed")
            gains = [node.share.carried - count for node, count in zip(nodes, before, strict=True)]
            if all(gains) or not self.setup.has_lane:
                return
            reasons = [node.share.reason for node in nodes]
            claim(time.monotonic() < deadline_s, f"the lane carries nothing: {reasons}")

    async def ask(self, client: Client, request: Request) -> Exchange:
        """Send a request in one piece, and wait for its reply or the end of the connection."""
        exchange = client.ask(request, cuts=False)
        await self.until(lambda: client.is_done, f"a reply to {request}")
        return exchange

    async def until_memory_is_free(self) -> None:
        """Close all clients, and wait until nothing counts against their memory limit."""
        for client in self._clients:
            client.end.close()
        await self.until(lambda: self.budget.used_bytes == 0, "the clients' memory is released")

    async def command(self, action: actions.VolumeAction) -> None:
        """Have the primary carry out an action, which must succeed."""
        verdicts: list[Verdict] = []
        self.alpha.engine.command(action, verdicts.append)
        await self.until(lambda: verdicts, f"a verdict on {action}")
        claim(verdicts[0].ok, f"{verdicts[0]}")

    async def until(self, holds: Callable[[], object], what: str) -> None:
        """Run the loop until something holds. Raise what a callback has raised meanwhile."""
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            if self._raised:
                raise self._raised[0]
            if holds():
                return
            if time.monotonic() > deadline_s:
                raise Unlike(f"not within {DEADLINE_S:g} s: {what}; {self.alpha}; {self.beta}")
            await asyncio.sleep(POLL_S)

    def close(self) -> None:
        for node in (self.alpha, self.beta):
            node.close()
            node.path.unlink()
        for end in self._ends:
            end.close()


@contextlib.contextmanager
def event_loop(kind: str, *, is_watched: bool) -> Iterator[asyncio.AbstractEventLoop]:
    """A new loop, "uvloop" or "asyncio". Only a watched one lets a data path use the lane."""
    with mock.patch.dict(os.environ, {VARIABLE: kind, "REPL_LANE": "on"}):
        loop = new_watched_loop() if is_watched else new_event_loop()
        with contextlib.closing(loop):
            yield loop


def run_pair(setup: Setup, scenario: Callable[[Pair], Awaitable[_Result]]) -> _Result:
    """Run a scenario on a new pair and a new loop."""

    async def run(folder: Path) -> _Result:
        with contextlib.closing(Pair(folder, setup)) as pair:
            await pair.start()
            result = await scenario(pair)
            await pair.until(lambda: True, "no callback has failed")
            return result

    with (
        tempfile.TemporaryDirectory(prefix="lane-") as folder,
        mock.patch("repl.core.model.liveness.JOIN_WAIT_S_MAX", 0.0),
        event_loop(setup.event_loop, is_watched=setup.has_lane) as loop,
    ):
        return loop.run_until_complete(run(Path(folder)))
