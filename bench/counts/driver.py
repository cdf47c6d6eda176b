"""The process under callgrind: two real data paths on real files, and a client of the primary.

The driver stands in for the event loops while it counts. It runs the turns in a fixed order, and
waits for all operations of a disk before that disk's turn. So each run has the same turns.

The lane waits inside its visit, and the driver runs all else from inside that wait (`probe.c`). So
only one node at a time can use its lane. The other takes the Python path, and is not counted.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import itertools
import json
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

from bench.counts.client import BLOCKS, Client
from bench.counts.loop import Loop
from bench.counts.rows import Row, Way
from nbdserver.connection import Connection
from nbdserver.disk.ring import Ring, open_ring
from nbdserver.export import ExportInfo
from nbdserver.latency import RequestLatency
from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.lane import Decline
from repl.core.volume import Volume
from repl.disk.replica.open import open_replica
from repl.link.connection import PeerConnection
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.lane.share import LaneShare
from repl.node.worker.datapath.loop import DataPath

PRIMARY = "alpha"
SECONDARY = "beta"
NODES = (PRIMARY, SECONDARY)
LANE_NODES = {Way.PYTHON: None, Way.PRIMARY_LANE: PRIMARY, Way.SECONDARY_LANE: SECONDARY}
SIZE_BYTES = 64 << 20
#: With the clocks stopped, no visit would end. A real one carries about so many at depth 1.
REQUESTS_PER_VISIT = 64
DEADLINE_S = 120
_IO_URING_ENTER = 426
_GETEVENTS = 1
_Step = ctypes.CFUNCTYPE(None)


class Driver:
    """A pair that is in sync, with files in `folder`."""

    def __init__(self, folder: str) -> None:
        self._libc = ctypes.CDLL(None)
        self._probe = ctypes.PyDLL(None)
        self._probe.probe_turn.argtypes = [ctypes.py_object]
        self._probe.probe_turn.restype = ctypes.py_object
        self._probe.probe_visit.argtypes = [ctypes.py_object, _Step]
        self._probe.probe_visit.restype = ctypes.py_object
        self._step_in_visit = _Step(self._step_beside_lane)
        self._loops = {name: Loop() for name in NODES}
        self._ids = itertools.count(1000)
        #: The descriptor of each node's ring on the Python path.
        self._rings: dict[str, int] = {}
        self._engines = {name: self._engine(folder, name) for name in NODES}
        #: The node that uses its lane, and alone is counted. Without one, both are counted.
        self._lane_node: str | None = None
        self._is_interrupted = False
        self._turns = 0
        self._connect()
        self._client = Client(self._promote())

    def _engine(self, folder: str, name: str) -> DataPath:
        os.mkdir(state_dir := f"{folder}/{name}")
        new_id = partial(next, self._ids)
        peers = tuple({*NODES} - {name})
        store = open_replica(state_dir, "r0", SIZE_BYTES, f"{state_dir}.img", peers, new_id)
        volume = Volume(
            "r0",
            name,
            store.record,
            store.maps,
            boot_id="counted",
            random_id=new_id,
            now_s=volume_now_s(),
            wall_clock_s=int(time.time()),
        )

        def ring_for(descriptor: int, direct: bool) -> tuple[Ring | None, str]:
            ring, refusal = open_ring(descriptor, direct)
            if ring is not None:
                self._rings[name] = ring.fileno()
            return ring, refusal

        engine = DataPath(
            self._loops[name],
            volume,
            store,
            on_note=lambda _note: None,
            on_change=lambda: None,
            on_lost=lambda _name, reason: sys.exit(reason),
            on_fatal=sys.exit,
            direct=True,
            ring_for=ring_for,
        )
        if engine.fallback:
            sys.exit(f"The counts need direct I/O and io_uring: {engine.fallback}")
        engine.verify_host.open(state_dir, keeps_digests=True)
        engine.lane.is_enabled = False
        engine.start()
        return engine

    def _connect(self) -> None:
        for name, other, sock in zip(NODES, NODES[::-1], socket.socketpair(), strict=True):
            engine = self._engines[name]
            on_frames = partial(engine.peers.on_frames, other)
            on_lost = partial(engine.peers.on_connection_lost, other)
            peer = PeerConnection(self._loops[name], sock, on_frames, on_lost, 5.0)
            engine.peers.add(other, peer)
        peers = [p for each in self._engines.values() for p in each.volume.state.peers.values()]
        self._run_until(lambda: all(each.is_established for each in peers))

    def _promote(self) -> socket.socket:
        engine = self._engines[PRIMARY]
        engine.command(actions.Promote(PromoteRequest()))
        self._run_until(lambda: engine.volume.serving)
        ours, theirs = socket.socketpair()
        export = ExportInfo("r0", SIZE_BYTES)
        connection = Connection(self._loops[PRIMARY], theirs, export, engine.clients)
        connection.latency = RequestLatency()
        engine.clients.add(connection)
        self._run_until(lambda: theirs.fileno() in self._loops[PRIMARY].readers)
        return ours

    def _run_until(self, holds: Callable[[], object]) -> None:
        until_s = time.monotonic() + DEADLINE_S
        while not holds():
            assert time.monotonic() < until_s, "the pair is stuck"
            self._run_loops()

    def _run_loops(self) -> None:
        for loop in self._loops.values():
            loop.run_until_complete(asyncio.sleep(0.001))

    def _next_turn(self, nodes: Sequence[str]) -> bool:
        """Run a turn for a socket, or else for a disk. Return False if none has anything."""
        for name in nodes:
            watched = [fd for fd in self._loops[name].readers if fd != self._rings[name]]
            if ready := select.select(watched, [], [], 0)[0]:
                self._turn(name, min(ready))
                return True
        for name in nodes:
            disk = self._engines[name].disk
            if disk.pending:
                count = len(disk.running()) or 1
                self._libc.syscall(
                    _IO_URING_ENTER, self._rings[name], 0, count, _GETEVENTS, None, 0
                )
                self._turn(name, self._rings[name])
                return True
        return False

    def _turn(self, name: str, fd: int) -> None:
        callback = self._loops[name].readers[fd]
        if self._lane_node in (None, name):
            self._turns += 1
            self._probe.probe_turn(callback)
        else:
            callback()

    def _visit(self) -> bool:
        """Run the lane's visit. Return False if none is scheduled, or it ran out of work."""
        if self._lane_node is None:
            return False
        loop = self._loops[self._lane_node]
        visit = loop.visit
        if visit is None:
            return False
        loop.visit = None
        self._is_interrupted = False
        self._turns += 1
        self._probe.probe_visit(visit, self._step_in_visit)
        if self._is_interrupted:
            os.eventfd_read(loop.interrupt_fd)
        return not self._is_interrupted

    def _step_beside_lane(self) -> None:
        """Let the other node or the client take a step. If neither can, end the lane's visit."""
        assert self._lane_node is not None
        others = [name for name in NODES if name != self._lane_node]
        if not (self._next_turn(others) or self._client.step()):
            self._is_interrupted = True
            os.eventfd_write(self._loops[self._lane_node].interrupt_fd, 1)

    def _run(self, row: Row) -> None:
        """Send a row's requests. The client takes a step only when all else is quiet."""
        for _ in range(BLOCKS // REQUESTS_PER_VISIT):
            self._client.plan(row, REQUESTS_PER_VISIT)
            until_s = time.monotonic() + DEADLINE_S
            while not self._client.is_done:
                assert time.monotonic() < until_s, "the pair is stuck"
                has_turned = self._next_turn(NODES)
                has_visited = self._visit()
                if not (has_turned or has_visited or self._client.step() or self._client.is_done):
                    self._run_loops()  # only a commit's thread needs an event loop

    def _take(self, way: Way) -> None:
        """Turn the lane on for the node of this way, and off for the other."""
        if self._lane_node is not None:
            self._engines[self._lane_node].lane.is_enabled = False
            while self._loops[self._lane_node].visit is not None:
                self._visit()
        self._lane_node = LANE_NODES[way]
        if self._lane_node is not None:
            lane = self._engines[self._lane_node].lane
            if lane.unavailable is not None:
                sys.exit(f"The counts need the lane: {lane.unavailable}")
            lane.is_enabled = True
            lane.share = LaneShare(Decline.OFF)  # with the clocks stopped, no rest would end

    def count(self) -> dict[str, dict[str, int]]:
        """Write a file of counts for each way and row. Return the counts taken here."""
        for way in Way:  # this sets the write intents, and warms the caches
            self._take(way)
            for row in way.rows.values():
                self._run(row)
        # As in a worker. A full collection would otherwise fall into one row or another.
        gc.freeze()
        self._probe.probe_start()
        found = {}
        for way in Way:
            self._take(way)
            for name, row in way.rows.items():
                gc.collect()
                self._probe.probe_dump(b"between rows")
                self._turns = 0
                self._run(row)
                readings = self._probe.probe_dump(way.title_of(name).encode())
                own = {"requests": BLOCKS, "turns": self._turns, "clocks": readings}
                found[way.title_of(name)] = own
        return found


if __name__ == "__main__":
    print(json.dumps(Driver(sys.argv[1]).count()), flush=True)
    os._exit(0)
