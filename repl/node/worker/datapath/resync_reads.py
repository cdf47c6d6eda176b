"""Reading resync chunks on the source: within the turn if cached, otherwise in a thread.

A turn never waits for the disk. `ResyncReader` owns a chunk's buffer from the read until the
send. After the read, the core decides whether the chunk should still be sent.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from nbdserver.buffers import ByteBudget, Chunk, ChunkPool
from repl.core.model.outbox import CopyJob
from repl.core.model.record import Bitmaps
from repl.link.connection import Owner
from repl.node.worker.datapath.iothreads import IoThreads
from repl.node.worker.datapath.peer_writes import digests_of
from repl.store.backing import Backing

#: The total size of the pooled buffers for unsent chunks. When they are all in use, chunks are read
#: in threads.
POOL_BYTES_MAX: Final = 256 << 20
SPARE_BYTES_MAX: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class _Found:
    """The result of reading a chunk in a thread.

    If `hole_end` is not 0, the chunk is in a hole that ends there. Otherwise either `buffer` or
    `digests` is set.
    """

    hole_end: int
    buffer: bytearray | None = None
    digests: bytes | None = None
    #: The file's data range (start, end) that was found at this chunk.
    data: tuple[int, int] = (0, 0)


class Core(Protocol):
    """The part of `Volume` that `ResyncReader` uses."""

    @property
    def maps(self) -> Bitmaps: ...
    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None: ...


class ResyncReader:
    """An executor of `CopyJob`s, which reads chunks and reports them to the core."""

    def __init__(
        self,
        volume: Core,
        backing: Backing,
        threads: IoThreads,
        failed: Callable[[str], None],
        in_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._threads = threads
        self._failed = failed
        self._in_turn = in_turn
        self._block_bytes = 1 << volume.maps.remaining.block_shift
        #: The chunks read in this turn, by number: (data, its pool buffer or None if not pooled).
        self._ready: dict[object, tuple[bytearray | memoryview, Chunk | None]] = {}
        self._pool = ChunkPool(ByteBudget(POOL_BYTES_MAX), POOL_BYTES_MAX, SPARE_BYTES_MAX)
        #: The last data range (start, end) that a thread found.
        self._data = (0, 0)

    def read(self, jobs: list[CopyJob]) -> None:
        """Read cached chunks now, and the others in threads that report in later turns."""
        for job in jobs:
            if not self._read_now(*job):
                self._start(*job)

    def turn_ended(self) -> None:
        """Release the chunks read in this turn.

        Each has either been sent or never will be, because a write made it stale or the connection
        ended.
        """
        if self._ready:
            for _data, owner in self._ready.values():
                if owner is not None:
                    owner.release()
            self._ready.clear()

    def forget_holes(self) -> None:
        """Forget the cached data range, because it may contain holes by now."""
        self._data = (0, 0)

    def _read_now(self, number: int, offset: int, length: int, digest: bool, peer: str) -> bool:
        """Try to read the chunk without blocking. Return False if a thread must read it.

        A read error is passed to `failed`, and the result is then True.
        """
        start, end = self._data
        if digest or not start <= offset < end or (owner := self._pool.take(length)) is None:
            return False
        data = owner.view[:length]
        self._ready[number] = data, owner
        try:
            if not self._backing.preadv_cached(data, offset):
                return False
            self._backing.refuse_if_cut_short()
        except OSError as error:
            self._failed(f"read for a resync: {error}")
            return True
        if self._backing.lost.look():
            # The cached pages may have been read ahead from the disk, which is stale after a
            # writeback error.
            self._failed("read for a resync: something could not be written before")
            return True
        self._volume.chunk_read(peer, number, 0, None)
        return True

    def _start(self, number: int, offset: int, length: int, digest: bool, peer: str) -> None:
        self._threads.run(
            self._read_chunk,
            offset,
            length,
            digest,
            done=lambda result, error: self._done(peer, number, result, error),
        )

    def take(self, number: object, owners: list[Owner]) -> bytearray | memoryview:
        """Return the data of a chunk that is being sent in this turn.

        If the buffer is pooled, its owner is appended to `owners`. The caller must retain that
        owner to keep the data valid after the turn.
        """
        data, owner = self._ready[number]
        if owner is not None:
            owners.append(owner)
        return data

    def _read_chunk(self, offset: int, length: int, digest: bool) -> _Found:
        """Read a chunk, compute its digests, or find that it is a hole. Runs in a thread."""
        data = self._backing.next_data(offset)
        hole_end = self._backing.size_bytes if data is None else data[0]
        if data is None or hole_end >= offset + length:
            self._backing.refuse_if_cut_short()
            return _Found(hole_end)
        buffer = bytearray(length)
        self._backing.preadv([buffer], offset)
        self._backing.refuse_if_cut_short()
        if digest:
            return _Found(0, digests=digests_of(buffer, self._block_bytes))
        return _Found(0, buffer, data=data)

    def _done(self, peer: str, number: int, chunk: _Found | None, error: Exception | None) -> None:
        def feed() -> None:
            if chunk is None:
                self._failed(f"read for a resync: {error}")
                return
            if chunk.buffer is not None:
                self._ready[number] = chunk.buffer, None
                self._data = chunk.data
            self._volume.chunk_read(peer, number, chunk.hole_end, chunk.digests)

        self._in_turn(feed)
