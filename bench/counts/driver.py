"""The process under callgrind: two real data paths on real files, and a client of the primary.

The driver stands in for the event loop while it counts. It runs the turns in a fixed order, and
waits for all operations of a disk before that disk's turn. So each run has the same turns.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import json
import os
import select
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

from bench.counts.rows import ROWS, Row
from nbdserver.connection import Connection
from nbdserver.disk.ring import Ring, open_ring
from nbdserver.export import ExportInfo
from nbdserver.latency import RequestLatency
from nbdserver.protocol import NBD_CMD_READ, NBD_CMD_WRITE, NBD_REQUEST_MAGIC, REQUEST
from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.volume import Volume
from repl.disk.replica.open import open_replica
from repl.link.connection import PeerConnection
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.loop import DataPath

NODES = ("alpha", "beta")
SIZE_BYTES = 64 << 20
BLOCK_BYTES = 4096
BLOCKS = 256
STRIDE_BYTES = 17 * BLOCK_BYTES
REPLY_BYTES = 16
DEADLINE_S = 120
_IO_URING_ENTER, _GETEVENTS = 426, 1


class Loop(uvloop.Loop):
    """An event loop that shows its readers."""

    def __init__(self) -> None:
        super().__init__()
        self.readers: dict[int, Callable[[], None]] = {}

    def add_reader(self, fd: Any, callback: Any, *arguments: Any) -> None:  # type: ignore[override]
        self.readers[fd] = callback
        super().add_reader(fd, callback, *arguments)

    def remove_reader(self, fd: Any) -> None:  # type: ignore[override]
        self.readers.pop(fd, None)
        super().remove_reader(fd)


class Driver:
    """A pair that is in sync, with files in `folder`."""

    def __init__(self, folder: str) -> None:
        self._probe, self._libc = ctypes.PyDLL(None), ctypes.CDLL(None)
        self._probe.probe_turn.argtypes = [self._probe.probe_turn.restype] = [ctypes.py_object]
        self._loop, self._ids = Loop(), itertools.count(1000)
        self._by_ring: dict[int, str] = {}
        self._engines = {name: self._engine(folder, name) for name in NODES}
        self._offsets = itertools.cycle(range(0, BLOCKS * STRIDE_BYTES, STRIDE_BYTES))
        self._turns = 0
        self._connect()
        self._client = self._promote()

    def _engine(self, folder: str, name: str) -> DataPath:
        os.mkdir(state_dir := f"{folder}/{name}")
        new_id, peers = partial(next, self._ids), tuple({*NODES} - {name})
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
            self._by_ring |= {ring.fileno(): name} if ring else {}
            return ring, refusal

        engine = DataPath(
            self._loop,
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
        engine.start()
        return engine

    def _connect(self) -> None:
        for name, other, sock in zip(NODES, NODES[::-1], socket.socketpair(), strict=True):
            engine = self._engines[name]
            receivers = partial(engine.frames_received, other), partial(engine.peer_lost, other)
            engine.add_peer(other, PeerConnection(self._loop, sock, *receivers, 5.0))
        peers = [p for each in self._engines.values() for p in each.volume.state.peers.values()]
        self._run_until(lambda: all(each.is_established for each in peers))

    def _promote(self) -> socket.socket:
        engine = self._engines[NODES[0]]
        engine.command(actions.Promote(PromoteRequest()))
        self._run_until(lambda: engine.volume.serving)
        ours, theirs = socket.socketpair()
        connection = Connection(self._loop, theirs, ExportInfo("r0", SIZE_BYTES), engine)
        connection.latency = RequestLatency()
        engine.add_client(connection)
        self._run_until(lambda: theirs.fileno() in self._loop.readers)
        return ours

    def _run_until(self, holds: Callable[[], object]) -> None:
        until_s = time.monotonic() + DEADLINE_S
        while not holds():
            assert time.monotonic() < until_s, "the pair is stuck"
            self._loop.run_until_complete(asyncio.sleep(0.001))

    def _ready(self) -> list[int]:
        return select.select([*self._loop.readers, self._client.fileno()], [], [], 0)[0]

    def _next_turn(self) -> bool:
        """Run a turn for a socket, or else for a disk. Return False if none has anything."""
        ready = [fd for fd in self._ready() if fd in self._loop.readers and fd not in self._by_ring]
        for fd, name in self._by_ring.items():
            if not ready and (disk := self._engines[name].disk).pending:
                count = len(disk.running()) or 1
                self._libc.syscall(_IO_URING_ENTER, fd, 0, count, _GETEVENTS, None, 0)
                ready = [fd]
        if ready:
            self._turns += 1
            self._probe.probe_turn(self._loop.readers[min(ready)])
        return bool(ready)

    def _ask(self, command: int, count: int) -> None:
        """Send requests together, and run turns until they are answered and all is quiet."""
        length = BLOCK_BYTES if command in (NBD_CMD_READ, NBD_CMD_WRITE) else 0
        payload = b"x" * length if command == NBD_CMD_WRITE else b""
        offsets = [next(self._offsets) if length else 0 for _ in range(count)]
        packed = partial(REQUEST.pack, NBD_REQUEST_MAGIC, 0, command, bytes(8))
        self._client.sendall(b"".join(packed(each, length) + payload for each in offsets))
        left_bytes = count * (REPLY_BYTES + length - len(payload))
        while left_bytes:
            while self._next_turn():
                pass
            self._run_until(self._ready)  # only a commit's thread needs the event loop
            if self._client.fileno() in self._ready():
                reply = self._client.recv(left_bytes)
                assert reply, "the primary has closed the connection"
                left_bytes -= len(reply)

    def _run(self, row: Row) -> None:
        for _ in range(BLOCKS // row.depth):
            for command in row.commands:
                self._ask(command, row.depth)

    def count(self) -> dict[str, dict[str, int]]:
        """Write a file of counts for each row. Return its requests, turns and clock readings."""
        for row in ROWS.values():  # this sets the write intents, and warms the caches
            self._run(row)
        self._probe.probe_start()
        self._probe.probe_dump(b"warm-up")
        found = {}
        for name, row in ROWS.items():
            self._turns = 0
            self._run(row)
            readings = self._probe.probe_dump(name.encode())
            found[name] = {"requests": BLOCKS, "turns": self._turns, "clocks": readings}
        return found


if __name__ == "__main__":
    print(json.dumps(Driver(sys.argv[1]).count()), flush=True)
    os._exit(0)
