"""Two real engines in this process, joined by a socket, with every step towards a disk recorded.

The system calls that write, zero and sync are replaced while it runs; frames and replies are noted
when they are handed to their connection, which is before they leave. `ShuffledRing` stands in for
the kernel's ring, and ends its operations in a random order.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import os
import random
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from nbdserver.connection import Connection
from nbdserver.disk import ring
from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.threads import Done, IoThreads
from nbdserver.export import ExportInfo
from nbdserver.linux import fallocate
from repl.core import actions, wire
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.disk.replica.metadata.file import metadata_path
from repl.disk.replica.open import ReplicaFiles, open_replica
from repl.link.connection import PeerConnection
from repl.node.worker.datapath.loop import DataPath
from tests.node.power_cuts import (
    BLOCK_BYTES,
    Asked,
    Begun,
    Event,
    FrameSent,
    MetaSynced,
    MetaWritten,
    Recording,
    Replied,
    SyncBegun,
    SyncEnded,
    Written,
)
from tests.support.patience import PATIENCE
from tests.syncs import places_on_the_way

VOLUME = "r0"
SIZE_BYTES = 8 << 20
NODES = ("alpha", "beta")
_OTHER = {"alpha": "beta", "beta": "alpha"}
PEER_TIMEOUT_S = 5.0
DEADLINE_S = 60.0 * PATIENCE
#: The machines do not start anew while it is recorded.
BOOT_ID = "recorded"
POLL_S = 0.01

_STAMP = struct.Struct(">QQ")
_REQUEST = struct.Struct(">IHHQQI")
_REPLY = struct.Struct(">IIQ")
_REQUEST_MAGIC = 0x25609513
_WRITE, _FLUSH, _TRIM, _ZERO, _FUA = 1, 3, 4, 6, 1
#: What fallocate(2) is told by PUNCH_HOLE and by ZERO_RANGE.
_ZEROING = 0x02 | 0x10


def block_content(block: int, version: int) -> bytes:
    return _STAMP.pack(block, version) * (BLOCK_BYTES // _STAMP.size)


class Tape:
    """The events in their order, from all threads; and the system calls that make them."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        #: (device, inode) → node, and whether it is the metadata.
        self._files: dict[tuple[int, int], tuple[str, bool]] = {}
        #: Which version of a block its zeroes are. A client zeroes a block once at most.
        self.zeroed: dict[int, int] = {}
        #: In each thread: the places in the code through which its present call was asked for.
        self._asked = threading.local()
        self._pwrite, self._pwritev, self._fdatasync = os.pwrite, os.pwritev, os.fdatasync
        self._fallocate, self._run = fallocate._call, IoThreads.run

    def note(self, event: Event) -> None:
        with self._lock:
            self.events.append(event)

    def watch(self, path: str, node: str, *, metadata: bool) -> None:
        known = os.stat(path)
        self._files[known.st_dev, known.st_ino] = (node, metadata)

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(os, "pwrite", self.pwrite)
        monkeypatch.setattr(os, "pwritev", self.pwritev)
        monkeypatch.setattr(os, "fdatasync", self.fdatasync)
        monkeypatch.setattr(fallocate, "_call", self.fallocate)

        #: By the method that will do it: the places through which a queued sync was asked for.
        queued: dict[object, frozenset[str]] = {}
        queue_sync = DiskQueue.sync

        def sync(queue: DiskQueue, *arguments: Any) -> None:
            queued[queue._file.sync] = places_on_the_way(sys._getframe(1))
            queue_sync(queue, *arguments)

        monkeypatch.setattr(DiskQueue, "sync", sync)

        def run(threads: IoThreads, call: Callable[..., Any], *args: Any, done: Done[Any]) -> None:
            asked = places_on_the_way(sys._getframe(1))
            asked |= queued.pop(call, frozenset())

            def called() -> Any:
                self._asked.places = asked
                return call(*args)

            self._run(threads, called, done=done)

        monkeypatch.setattr(IoThreads, "run", run)

    def _versions(self, data: bytes, offset: int) -> tuple[tuple[int, int], ...]:
        """Return (block, version) of each block of a write, those never written left out."""
        found = []
        for start in range(0, len(data), BLOCK_BYTES):
            stamped, version = _STAMP.unpack_from(data, start)
            block = (offset + start) // BLOCK_BYTES
            assert stamped == block or not version
            if version := version or self.zeroed.get(block, 0):
                found.append((block, version))
        return tuple(found)

    def _whose(self, fd: int) -> tuple[str, bool] | None:
        known = os.fstat(fd)
        return self._files.get((known.st_dev, known.st_ino))

    def pwrite(self, fd: int, data: bytes, offset: int) -> int:
        whose = self._whose(fd)
        if whose is not None and not whose[1]:
            return self.pwritev(fd, [data], offset)
        done = self._pwrite(fd, data, offset)
        if whose is not None:
            assert done == len(data), "a short write of metadata"
            self.note(MetaWritten(whose[0], offset, bytes(data)))
        return done

    def pwritev(self, fd: int, buffers: Sequence[Any], offset: int) -> int:
        whose = self._whose(fd)
        if whose is None:
            return self._pwritev(fd, buffers, offset)
        blocks = self._versions(b"".join(bytes(buffer) for buffer in buffers), offset)
        self.note(Begun(whose[0], blocks))
        done = self._pwritev(fd, buffers, offset)
        self.note(Written(whose[0], blocks))
        return done

    def fdatasync(self, fd: int) -> None:
        whose = self._whose(fd)
        if whose is None:
            self._fdatasync(fd)
            return
        node, metadata = whose
        places = places_on_the_way(sys._getframe(1)) | getattr(self._asked, "places", frozenset())
        number = next(self._numbers)
        if not metadata:
            self.note(SyncBegun(node, number))
        # Nothing loses power here, so that there is nothing to wait for.
        self.note(MetaSynced(node, places) if metadata else SyncEnded(node, number, places))

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> bool:
        whose = self._whose(fd)
        if whose is None or whose[1] or not mode & _ZEROING:
            return self._fallocate(fd, mode, offset, length)
        blocks = self._versions(bytes(length), offset)
        self.note(Begun(whose[0], blocks))
        done = self._fallocate(fd, mode, offset, length)
        if done:
            self.note(Written(whose[0], blocks))
        return done


class ShuffledRing(ring.Ring):
    """A ring whose operations take effect and end at random moments, unless they are held."""

    def __init__(self, loop: asyncio.AbstractEventLoop, tape: Tape, fd: int, node: str) -> None:
        super().__init__("shuffled")
        self._loop, self._tape, self._fd, self._node = loop, tape, fd, node
        self._choice = random.Random(node)
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._timers: dict[int, tuple[asyncio.TimerHandle, Callable[[], int]]] = {}
        self._ended: list[tuple[int, int]] = []
        #: While this is set, no write ends.
        self.holds_writes = False
        self.delay_s = 0.003
        #: How many operations have ended before one that began earlier.
        self.overtakings = 0

    def fileno(self) -> int:
        return self._eventfd

    def push(self, kind: int, offset: int, address: int, length: int, tag: int) -> None:
        assert kind != ring.WRITE_VECTOR, "only large payloads are gathered"
        tape, node = self._tape, self._node
        memory = (ctypes.c_char * length).from_address(address)
        if kind == ring.SYNC:
            number = next(tape._numbers)
            tape.note(SyncBegun(node, number))
        elif kind == ring.WRITE:
            data = bytes(memory)
            blocks = tape._versions(data, offset)
            tape.note(Begun(node, blocks))

        def carry_out() -> int:
            if kind == ring.READ:
                return os.preadv(self._fd, [memory], offset)
            if kind == ring.SYNC:
                tape.note(SyncEnded(node, number, frozenset()))
                return 0
            assert bytes(memory) == data, "a buffer changed while the disk had it"
            done = tape._pwritev(self._fd, [memory], offset)
            tape.note(Written(node, blocks))
            return done

        self._schedule(kind, tag, carry_out)

    def _schedule(self, kind: int, tag: int, carry_out: Callable[[], int]) -> None:
        timer = self._loop.call_later(self._choice.random() * self.delay_s, self._end, kind, tag)
        self._timers[tag] = timer, carry_out

    def _end(self, kind: int, tag: int) -> None:
        if self.holds_writes and kind == ring.WRITE:
            self._schedule(kind, tag, self._timers[tag][1])
            return
        self.overtakings += tag != next(iter(self._timers))
        self._ended.append((tag, self._timers.pop(tag)[1]()))
        os.eventfd_write(self._eventfd, 1)

    @property
    def in_flight(self) -> int:
        return len(self._timers)

    def end_all(self) -> None:
        """End everything now, for a queue that is about to wait without its event loop."""
        self.holds_writes = False
        for tag, (timer, _) in list(self._timers.items()):
            timer.cancel()
            self._end(ring.READ, tag)

    def submit(self) -> bool:
        return True

    def reap(self) -> list[tuple[int, int]]:
        os.eventfd_read(self._eventfd)
        ended, self._ended = self._ended, []
        return ended

    def close(self) -> None:
        os.close(self._eventfd)


class _Peer(PeerConnection):
    """Notes what is handed over to be sent."""

    tape: Tape
    node: str

    def send(self, pieces: Any, owners: Any = ()) -> None:
        frames, _ = wire.decode_frames(memoryview(data := b"".join(pieces)), 0, len(data))
        for kind, seq, _offset, _length, generation, _flags, payload in frames:
            self.tape.note(FrameSent(self.node, kind, seq, generation, bytes(payload)))  # type: ignore[call-overload]
        super().send(pieces, owners)


class _Client(Connection):
    """Notes what is answered."""

    tape: Tape

    def reply_done(self, requests: Any, first: int = 0) -> int:
        behind = super().reply_done(requests, first)
        for request in requests[first:behind]:
            self.tape.note(Replied(int.from_bytes(request.cookie, "big")))
        return behind

    def reply(self, request: Any, error: int = 0, *rest: Any, **named: Any) -> None:
        assert not error, (request, error)
        self.tape.note(Replied(int.from_bytes(request.cookie, "big")))
        super().reply(request, error, *rest, **named)


class RecordedPair:
    """Two engines on one event loop, and one client of the primary."""

    def __init__(
        self,
        folder: Path,
        loop: asyncio.AbstractEventLoop,
        tape: Tape,
        *,
        direct: bool = False,
        shuffled: bool = False,
    ) -> None:
        """Without `shuffled`, the engines have no ring and do their disk work in threads."""
        self._loop = loop
        self._direct, self._shuffled = direct, shuffled
        self.rings: dict[str, ShuffledRing] = {}
        self.tape = tape
        self.files: dict[str, ReplicaFiles] = {}
        self.engines: dict[str, DataPath] = {}
        self.versions: dict[int, int] = {}
        self._cookies = itertools.count(1)
        self._waiting: set[int] = set()
        self._client: socket.socket | None = None
        self._sending = asyncio.Lock()
        #: What a callback of the loop raised.
        self._raised: list[object] = []
        loop.set_exception_handler(
            lambda _loop, context: self._raised.append(context.get("exception") or context)
        )
        self._numbers = itertools.count(1000)
        self._folder = folder
        metadata = {}
        for name in NODES:
            os.mkdir(folder / name)
            self.open(name)
            path = metadata_path(str(folder / name), VOLUME)
            metadata[name] = Path(path).read_bytes()
            tape.watch(path, name, metadata=True)
            tape.watch(self.files[name].backing.path, name, metadata=False)
        self.recording = Recording(VOLUME, SIZE_BYTES, BOOT_ID, metadata, tape.events)

    def open(self, name: str) -> None:
        """Open a node's files, which the first time makes them, and give it an engine."""
        random_id = partial(next, self._numbers)
        state_dir, backing = str(self._folder / name), str(self._folder / f"{name}.img")
        files = open_replica(state_dir, VOLUME, SIZE_BYTES, backing, (_OTHER[name],), random_id)
        self.files[name] = files
        self.engines[name] = self._engine(name, files, random_id)

    def _engine(self, name: str, files: ReplicaFiles, random_id: Callable[[], int]) -> DataPath:
        volume = Volume(
            VOLUME,
            name,
            files.record,
            files.maps,
            boot_id=BOOT_ID,
            random_id=random_id,
            now_s=time.monotonic(),
            wall_clock_s=int(time.time()),
        )
        if self._shuffled:
            self.rings[name] = ShuffledRing(self._loop, self.tape, files.backing.fileno(), name)
        return DataPath(
            self._loop,
            volume,
            files,
            on_note=lambda _note: None,
            on_change=lambda: None,
            on_lost=lambda _name, _reason: None,
            on_fatal=lambda text: pytest.fail(text),
            direct=self._direct,
            ring_for=lambda _descriptor, _direct: (self.rings.get(name), ""),
        )

    def start(self) -> None:
        for engine in self.engines.values():
            engine.start()

    def connect(self) -> None:
        """Join the two by a fresh socket."""
        for name, sock in zip(NODES, socket.socketpair(), strict=True):
            sock.setblocking(False)
            engine, other = self.engines[name], _OTHER[name]
            peer = _Peer(
                self._loop,
                sock,
                partial(engine.peers.on_frames, other),
                partial(engine.peers.on_connection_lost, other),
                PEER_TIMEOUT_S,
            )
            peer.tape, peer.node = self.tape, name
            engine.peers.add(other, peer)

    def cut(self) -> None:
        self.engines["alpha"].peers.drop("beta", "cut")

    async def until(self, seen: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not seen():
            assert not self._raised, self._raised
            assert time.monotonic() < deadline, f"waited for {what}"
            await asyncio.sleep(POLL_S)

    async def established(self) -> None:
        sessions = [self.engines[name].volume.state.peers[_OTHER[name]] for name in NODES]
        await self.until(
            lambda: all(session.phase.value == "established" for session in sessions),
            "the pair to be established",
        )

    async def at_rest(self, name: str) -> None:
        """Wait until a checkpoint has cleared the node's intents, durably."""
        volume = self.engines[name].volume
        await self.until(
            lambda: volume.maps.intents.set_bytes == 0 and volume.state.commits.idle,
            f"the intents of {name} to be cleared",
        )

    async def _granted(self, engine: DataPath, action: actions.VolumeAction) -> None:
        answers: list[Verdict] = []
        engine.command(action, answers.append)
        await self.until(lambda: answers, "an operator's answer")
        assert answers[0].ok, answers[0].reason

    async def promote(self, name: str) -> None:
        """Make the node primary, with a client that takes the place of any earlier one."""
        await self._granted(self.engines[name], actions.Promote(PromoteRequest()))
        ours, theirs = socket.socketpair()
        for sock in (ours, theirs):
            sock.setblocking(False)
        backend = self.engines[name].clients
        client = _Client(self._loop, theirs, ExportInfo(VOLUME, SIZE_BYTES), backend)
        client.tape = self.tape
        backend.add(client)
        self._client = ours
        self._loop.add_reader(ours, self._replied)

    async def demote(self, name: str) -> None:
        """Close the client, and make the node secondary."""
        self._close_client()
        await self._granted(self.engines[name], actions.Demote(True))

    async def stop(self, name: str) -> None:
        """A clean stop of a secondary, in the steps of `ServedVolume.stop`."""
        engine, files = self.engines.pop(name), self.files.pop(name)
        await self._granted(engine, actions.Leave())
        engine.peers.drop(_OTHER[name], "this node is stopping")
        closed: list[bool] = []
        engine.last_commit(lambda: closed.append(True))
        await self.until(lambda: closed, "the last commit")
        engine.close()
        files.close()

    def _replied(self) -> None:
        assert self._client is not None
        data = self._client.recv(1 << 16)
        assert data and len(data) % _REPLY.size == 0
        for start in range(0, len(data), _REPLY.size):
            _magic, error, cookie = _REPLY.unpack_from(data, start)
            assert error == 0
            self._waiting.discard(cookie)

    async def write(self, *blocks: int, fua: bool = False) -> None:
        """Write blocks, all in flight at once, each with its next version; wait for the answers."""
        asked = {await self._ask(_WRITE, (block,), fua=fua) for block in blocks}
        await self.until(lambda: not asked & self._waiting, "writes to be answered")

    async def zero(self, blocks: range, *, trim: bool = False) -> None:
        """Zero adjacent blocks, by one request."""
        assert not self.tape.zeroed.keys() & set(blocks), "their zeroes have a version already"
        asked = await self._ask(_TRIM if trim else _ZERO, blocks)
        await self.until(lambda: asked not in self._waiting, "a zeroing to be answered")

    async def flush(self) -> None:
        asked = await self._ask(_FLUSH, ())
        await self.until(lambda: asked not in self._waiting, "a flush to be answered")

    async def _ask(self, command: int, blocks: Sequence[int], *, fua: bool = False) -> int:
        """Send a request about adjacent blocks, each of which gets its next version."""
        async with self._sending:
            assert self._client is not None
            for block in blocks:
                self.versions[block] = self.versions.get(block, 0) + 1
            written = tuple((block, self.versions[block]) for block in blocks)
            data = b""
            if command == _WRITE:
                data = b"".join(block_content(*item) for item in written)
            else:
                self.tape.zeroed.update(written)
            cookie = next(self._cookies)
            self._waiting.add(cookie)
            self.tape.note(Asked(cookie, written, fua))
            start, length = (blocks[0], len(blocks)) if blocks else (0, 0)
            head = _REQUEST.pack(
                *(_REQUEST_MAGIC, _FUA if fua else 0, command, cookie),
                *(start * BLOCK_BYTES, length * BLOCK_BYTES),
            )
            await self._loop.sock_sendall(self._client, head + data)
            return cookie

    def _close_client(self) -> None:
        if self._client is not None:
            self._loop.remove_reader(self._client)
            self._client.close()
            self._client = None

    def close(self) -> None:
        self._close_client()
        for shuffled in self.rings.values():
            shuffled.end_all()
        for name, engine in self.engines.items():
            engine.close()
            self.files[name].close()
