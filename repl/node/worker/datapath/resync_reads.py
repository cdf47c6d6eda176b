"""Reading resync chunks on the source: within the turn if cached, otherwise by the `DiskQueue`.

A turn never waits for the disk. `ResyncReader` owns a chunk's buffer from the read until the
send. After the read, the core decides whether the chunk should still be sent.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, cast

from nbdserver.buffers import ByteBudget, Chunk, ChunkPool
from nbdserver.disk.queue import DiskQueue, Io
from repl.core.model.coverage import Cover, Coverage, mask_of, spans_of
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.outbox import CopyJob
from repl.core.model.record import Bitmaps
from repl.disk.replica.backing import Backing, is_bad_sector
from repl.disk.replica.digests import Expected
from repl.link.framed_socket import Owner
from repl.node.worker.datapath.peer_writes import digests_of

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
    #: The blocks of `buffer` that differ from their stored digests.
    damaged: list[Span] | None = None


class ResyncCore(Protocol):
    """The part of `Volume` that `ResyncReader` uses."""

    @property
    def maps(self) -> Bitmaps: ...
    @property
    def coverage(self) -> Coverage: ...
    def has_damage(self, offset: int, length: int) -> bool: ...

    def chunk_damaged(self, peer: str, number: int, data: bytes, spans: list[Span]) -> None: ...
    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None: ...
    def mend_chunk(self, peer: str, number: int) -> bool: ...


class ResyncReader:
    """An executor of `CopyJob`s, which reads chunks and reports them to the core."""

    def __init__(
        self,
        volume: ResyncCore,
        backing: Backing,
        disk: DiskQueue,
        failed: Callable[[str], None],
        expected: Callable[[Cover], Expected],
        read_uncached: Callable[[int, int], bytearray] | None = None,
    ) -> None:
        self._expected = expected
        self._read_uncached = read_uncached
        self._volume = volume
        self._backing = backing
        self._disk = disk
        self._failed = failed
        #: The chunks read in this turn, by number: (data, its pool buffer or None if not pooled).
        self._ready: dict[object, tuple[bytearray | memoryview, Chunk | None]] = {}
        self._pool = ChunkPool(ByteBudget(POOL_BYTES_MAX), POOL_BYTES_MAX, SPARE_BYTES_MAX)
        #: The last data range (start, end) that a thread found.
        self._data = (0, 0)
        #: The chunks that the disk is reading and whose data will be sent: number → (peer, length).
        self._reading: dict[int, tuple[str, int]] = {}

    def release_memory(self) -> None:
        """Free the spare buffers."""
        self._pool.release_memory()

    def reading_bytes(self, peer: str) -> int:
        """Return how much data the reads in progress may send to this peer."""
        return sum([length for name, length in self._reading.values() if name == peer])

    def read(self, jobs: list[CopyJob]) -> None:
        """Read cached chunks now. The others are reported in later turns."""
        for number, offset, length, digest, peer in jobs:
            start, end = self._data
            coverage = self._volume.coverage
            cover = coverage.cover_to_send(offset, length) if coverage.is_on else None
            is_plain = not digest and start <= offset < end and not (cover and cover.covered)
            is_listed = self._volume.has_damage(offset, length)
            if is_listed or not is_plain or (owner := self._pool.take(length)) is None:
                # Looking for holes and computing digests are left to a thread.
                block_bytes = 1 << self._volume.maps.remaining.block_shift if digest else 0
                work = partial(self._read_chunk, offset, length, block_bytes, cover, is_listed)
                if not digest:
                    self._reading[number] = (peer, length)
                self._disk.call(offset, length, work, self._on_found, (peer, number), changes=False)
            elif not self._read_cached(peer, number, offset, length, owner):
                data = owner.view[:length]
                self._reading[number] = (peer, length)
                self._disk.read(offset, length, data, self._on_read, (peer, number, owner))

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

    def _read_cached(self, peer: str, number: int, offset: int, length: int, owner: Chunk) -> bool:
        """Try to read the chunk without blocking. Return False if the disk must be asked.

        A read error is dealt with here, and the result is then True.
        """
        if self._backing.direct is not None:
            return False
        try:
            is_clear = self._disk.order.is_clear(offset, offset + length, False)
            if not (is_clear and self._backing.preadv_cached(owner.view[:length], offset)):
                return False
            self._backing.end_reads()
        except OSError as error:
            self._report(peer, number, length, owner, error)
        else:
            self._report(peer, number, length, owner, None)
        return True

    def _on_read(self, io: Io) -> None:
        peer, number, owner = cast("tuple[str, int, Chunk]", io.context)
        del self._reading[number]
        self._report(peer, number, io.length, owner, io.error)

    def _report(
        self, peer: str, number: int, length: int, owner: Chunk, error: Exception | None
    ) -> None:
        self._ready[number] = owner.view[:length], owner
        try:
            self._backing.refuse_if_cut_short(blocking=False)
        except OSError as failure:
            error = failure
        if error is None:
            self._volume.chunk_read(peer, number, 0, None)
        else:
            self._on_error(peer, number, error)

    def _on_error(self, peer: str, number: int, error: Exception) -> None:
        if not (is_bad_sector(error) and self._volume.mend_chunk(peer, number)):
            self._failed(f"read for a resync: {error}")

    def take(self, number: object, owners: list[Owner]) -> bytearray | memoryview:
        """Return the data of a chunk that is being sent in this turn.

        If the buffer is pooled, its owner is appended to `owners`. The caller must retain that
        owner to keep the data valid after the turn.
        """
        data, owner = self._ready[number]
        if owner is not None:
            owners.append(owner)
        return data

    def _read_chunk(
        self, offset: int, length: int, block_bytes: int, cover: Cover | None, is_listed: bool
    ) -> _Found:
        """Read a chunk, or find that it is a hole. With `block_bytes`, hash it. In a thread.

        In a chunk with listed damage, an unreadable block counts as damaged.
        """
        data = self._backing.next_data(offset)
        hole_end = self._backing.size_bytes if data is None else data[0]
        if data is None or hole_end >= offset + length:
            self._backing.refuse_if_cut_short()
            if cover is None:
                return _Found(hole_end)
            if cover.may_accuse_hole and (damaged := self._expected(cover).damaged(bytes(length))):
                return _Found(0, bytearray(length), damaged=damaged)
            return _Found(min(hole_end, cover.untabled_end))
        buffer = bytearray(length)
        unreadable = self._read_into(buffer, offset, is_listed)
        self._backing.refuse_if_cut_short()
        damaged = self._expected(cover).damaged(buffer) if cover and cover.may_accuse else []
        if cover and damaged and not unreadable and (on_disk := self._past_cache(offset, length)):
            buffer, damaged = on_disk, self._expected(cover).damaged(on_disk)
        if damaged := spans_of(offset, length, mask_of(offset, damaged + unreadable)):
            # The check that follows reads the disk. If only the cache is wrong, so does the retry.
            os.posix_fadvise(self._backing.fileno(), offset, length, os.POSIX_FADV_DONTNEED)
            return _Found(0, buffer, damaged=damaged)
        if block_bytes:
            return _Found(0, digests=digests_of(buffer, block_bytes))
        return _Found(0, buffer, data=data)

    def _past_cache(self, offset: int, length: int) -> bytearray | None:
        """Read a chunk again, because a wrong page that is dirty or in use cannot be dropped."""
        if self._read_uncached is None or self._backing.direct is not None:
            return None
        try:
            return self._read_uncached(offset, length)
        except OSError as error:
            if not is_bad_sector(error):
                raise
            return None
        finally:
            # A write to a part of a wrong page would take the rest to the disk.
            self._backing.forget_folios(offset, length)

    def _read_into(self, buffer: bytearray, offset: int, is_listed: bool) -> list[Span]:
        """Fill the buffer. With `is_listed`, return the bad blocks instead of raising OSError."""
        if not is_listed:
            self._backing.preadv([buffer], offset)
            return []
        unreadable: list[Span] = []
        for at in range(0, len(buffer), BLOCK_BYTES):
            block = memoryview(buffer)[at : at + BLOCK_BYTES]
            try:
                self._backing.preadv([block], offset + at)
            except OSError as error:
                if not is_bad_sector(error):
                    raise
                unreadable.append((offset + at, len(block)))
        return unreadable

    def _on_found(self, io: Io) -> None:
        peer, number = cast("tuple[str, int]", io.context)
        self._reading.pop(number, None)
        if io.error is not None:
            self._on_error(peer, number, io.error)
            return
        chunk = cast(_Found, io.result)
        if chunk.damaged and chunk.buffer is not None:
            self._volume.chunk_damaged(peer, number, bytes(chunk.buffer), chunk.damaged)
            return
        if chunk.buffer is not None:
            self._ready[number] = chunk.buffer, None
            self._data = chunk.data
        self._volume.chunk_read(peer, number, chunk.hole_end, chunk.digests)
