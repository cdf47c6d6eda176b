"""Reference-counted receive buffers that the kernel fills directly.

A `Chunk` is one contiguous buffer shared by many requests, whose payloads are slices of it. It
returns to its `ChunkPool` when the last holder releases it. A `ByteBudget` limits the total memory
of all pools and all READs in flight in a process.

Chunks are anonymous mappings rather than bytearrays, so the kernel allocates a page only when data
arrives in it. A client that announces 32 MiB and sends nothing therefore costs address space but no
memory.

There is no locking: use these classes only on the event loop thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nbdserver.errors import LocalError
from nbdserver.linux.memory import HUGE_PAGE_BYTES, new_memory
from nbdserver.protocol import PAYLOAD_BYTES_MAX, REQUEST_BYTES

# Fits a 1 MiB payload and the headers around it. Kernels and copy tools send streams of such
# writes, which then need no larger chunk.
CHUNK_BYTES: Final = (1 << 20) + 4096
CHUNK_BYTES_MAX = PAYLOAD_BYTES_MAX + REQUEST_BYTES + 4096
#: While other clients wait for the budget, a client must transfer this much to count as
#: progressing.
CONTENDED_STEP_BYTES = 1 << 20
#: A new chunk of `CHUNK_BYTES` for a request of at least this size lies in a huge page. Half of
#: that page is wasted, so all pools of a budget together have only a few.
HUGE_FROM_BYTES: Final = 256 << 10
HUGE_CHUNKS_MAX: Final = 8


class Chunk:
    """A buffer with a reference count, `holders`. `view` is writable and spans `capacity` bytes."""

    __slots__ = ("_pool", "capacity", "charged_bytes", "holders", "is_huge", "view")

    def __init__(
        self, pool: ChunkPool, capacity: int, charged_bytes: int, is_huge: bool = False
    ) -> None:
        self._pool = pool
        self.capacity = capacity
        self.charged_bytes = charged_bytes
        self.holders = 1
        self.is_huge = is_huge
        mapping = new_memory(HUGE_PAGE_BYTES if is_huge else capacity, is_huge=is_huge)
        self.view = memoryview(mapping)[:capacity]

    def retain(self) -> None:
        """Add a reference, which keeps the contents intact until the matching `release()`."""
        self.holders += 1

    def release(self) -> None:
        """Drop a reference. Dropping the last one returns the chunk to its pool."""
        holders = self.holders - 1
        self.holders = holders
        if holders <= 0:
            if holders < 0:
                raise LocalError("a chunk was released more often than retained")
            self._pool.take_back(self)
        if holders <= 1 and self._pool.budget.contended:
            # Other clients wait for the budget, and memory may have become reclaimable. The
            # remaining reference may be the reader's, kept only for future requests. Or the reader
            # may now be able to exchange another chunk (`ChunkPool.exchange`).
            self._pool.drop_unused()


class ByteBudget:
    """A memory limit shared by all connections, with a FIFO queue of waiting clients.

    A client is identified by its `ChunkPool`. While clients wait, only the first in the queue can
    reserve bytes. Otherwise a few busy clients could starve one large request forever.
    """

    __slots__ = ("_pools", "_waiting", "huge_chunks", "limit_bytes", "used_bytes")

    def __init__(self, limit_bytes: int = 512 << 20) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.huge_chunks = 0
        #: The retry callback of each waiting client, oldest first.
        self._waiting: dict[ChunkPool, Callable[[], None]] = {}
        self._pools: set[ChunkPool] = set()

    @property
    def contended(self) -> bool:
        """Whether a client is waiting. If so, pools must not keep unused buffers."""
        return bool(self._waiting)

    def steps(self, moved_bytes: int) -> int:
        """Convert a client's transferred bytes into a progress value for stall detection.

        Normally every byte counts. While other clients wait, only whole `CONTENDED_STEP_BYTES`
        count. Otherwise a client could keep its buffers forever by trickling single bytes.
        """
        return moved_bytes // CONTENDED_STEP_BYTES if self.contended else moved_bytes

    def free_bytes(self, pool: ChunkPool) -> int:
        """Return how many bytes the client of `pool` may reserve.

        The result is 0 if another client is first in the queue. It can be negative after `force`.
        """
        if self._waiting and next(iter(self._waiting)) is not pool:
            return 0
        return self.limit_bytes - self.used_bytes

    def take(self, count_bytes: int, pool: ChunkPool) -> bool:
        """Reserve `count_bytes`. If they are not available, reserve nothing and return False."""
        if count_bytes > self.free_bytes(pool):
            if self._waiting:
                # Pools keep no unused buffers while a client waits, so there is nothing to reclaim.
                return False
            self.reclaim_unused()
            if count_bytes > self.free_bytes(pool):
                return False
        self.used_bytes += count_bytes
        return True

    def force(self, count_bytes: int) -> None:
        """Reserve bytes that are already committed, even if that exceeds the limit."""
        self.used_bytes += count_bytes

    def give(self, count_bytes: int) -> None:
        """Release `count_bytes` and let the first client in the queue retry."""
        self.used_bytes -= count_bytes
        self._wake_first_waiter()

    def wait(self, pool: ChunkPool, try_again: Callable[[], None]) -> None:
        """Queue the client of `pool` until `served` is called for it.

        While the client is first in the queue, `try_again` is called each time bytes are released.
        That can happen during this call: the first waiter makes all pools free their unused
        buffers, which an idle client would otherwise keep forever.
        """
        if pool not in self._waiting:
            self._waiting[pool] = try_again
            if len(self._waiting) == 1:
                self.reclaim_unused()

    def served(self, pool: ChunkPool) -> None:
        """Remove the client of `pool` from the queue and let the next one retry."""
        if self._waiting.pop(pool, None) is not None:
            self._wake_first_waiter()

    def _wake_first_waiter(self) -> None:
        if self._waiting:
            next(iter(self._waiting.values()))()

    def reclaim_unused(self) -> None:
        """Make all pools free the buffers that no request uses."""
        for pool in self._pools:
            pool.drop_unused()

    def release_memory(self) -> None:
        """Make all pools free even the buffers that they keep when the budget runs short."""
        for pool in self._pools:
            pool.release_memory()

    def join(self, pool: ChunkPool) -> None:
        """Register `pool`, so that its unused buffers are reclaimed when the budget runs short."""
        self._pools.add(pool)

    def leave(self, pool: ChunkPool) -> None:
        """Unregister `pool` and remove its client from the queue."""
        self._pools.discard(pool)
        self.served(pool)


class ChunkPool:
    """The chunks of one connection: a few spares, and a limit on the bytes in use.

    Each pool has an allowance of `CHUNK_BYTES` that is not charged to the shared budget. Every
    connection can therefore receive requests of up to 1 MiB, one at a time, however much the other
    connections hold.
    """

    __slots__ = (
        "_allowance_bytes",
        "_closed",
        "_spare_bytes",
        "_spares",
        "budget",
        "on_idle",
        "on_return",
        "on_shortage",
        "out_bytes",
        "out_bytes_max",
        "short_of",
        "spare_bytes_max",
    )

    def __init__(self, budget: ByteBudget, out_bytes_max: int, spare_bytes_max: int) -> None:
        self.budget = budget
        self.out_bytes_max = out_bytes_max
        self.spare_bytes_max = spare_bytes_max
        self.out_bytes = 0
        self.on_return: Callable[[], None] | None = None
        #: Asks the reader to release its current receive chunk if that is unused.
        self.on_shortage: Callable[[], None] | None = None
        #: The same, also for a chunk that the allowance covers.
        self.on_idle: Callable[[], None] | None = None
        #: The name of the limit that caused the most recent failure of `take`.
        self.short_of = ""
        self._spares: list[Chunk] = []
        self._spare_bytes = 0
        self._allowance_bytes = CHUNK_BYTES
        self._closed = False
        budget.join(self)

    def take(self, capacity: int = CHUNK_BYTES) -> Chunk | None:
        """Return a chunk of at least `capacity` bytes with one holder, or None if a limit is hit.

        Raises OSError if the system is out of memory. Raises LocalError if `capacity` exceeds
        `CHUNK_BYTES_MAX`, so the caller must first check any length that comes from a client.
        """
        if capacity > CHUNK_BYTES_MAX:
            raise LocalError(f"a chunk of {capacity} bytes exceeds the maximum size")
        is_large = HUGE_FROM_BYTES <= capacity <= CHUNK_BYTES
        capacity = max(capacity, CHUNK_BYTES)
        # Try the most recently returned spare first: it is the most likely to be in the CPU cache.
        for index in range(len(self._spares) - 1, -1, -1):
            spare = self._spares[index]
            if spare.capacity >= capacity:
                del self._spares[index]
                self._spare_bytes -= spare.capacity
                self.out_bytes += spare.capacity
                spare.holders = 1
                return spare
        if self.out_bytes and self.out_bytes + capacity > self.out_bytes_max:
            self.short_of = "buffer_bytes"
            return None
        while True:
            allowance, self._allowance_bytes = self._allowance_bytes, 0
            charged = capacity - allowance
            if not charged or self.budget.take(charged, self):
                break
            reclaimed = self._allowance_bytes
            self._allowance_bytes += allowance
            if not reclaimed:
                self.short_of = "total_bytes"
                return None
            # `budget.take` freed a chunk of this pool that held the allowance. Retry, because the
            # charge is smaller with the allowance.
        is_huge = is_large and self.budget.huge_chunks < HUGE_CHUNKS_MAX
        try:
            chunk = Chunk(self, capacity, charged, is_huge)
        except OSError:
            self._allowance_bytes += allowance
            self.budget.give(charged)
            raise
        self.budget.huge_chunks += is_huge
        self.out_bytes += capacity
        return chunk

    def exchange(self, chunk: Chunk) -> Chunk | None:
        """Replace `chunk`, which is charged to the budget, with one that the allowance covers.

        The caller must be the only holder of `chunk`. On success it has given `chunk` up and must
        not release it. Returns None and changes nothing if another chunk uses the allowance or the
        system is out of memory.
        """
        if self._allowance_bytes + chunk.capacity - chunk.charged_bytes < CHUNK_BYTES:
            return None
        try:
            fresh = Chunk(self, CHUNK_BYTES, 0)
        except OSError:
            # This runs on behalf of another client that needs memory. Raising would close that
            # client's connection.
            return None
        self._allowance_bytes = 0
        self.budget.huge_chunks -= chunk.is_huge
        self.out_bytes += CHUNK_BYTES - chunk.capacity
        self.budget.give(chunk.charged_bytes)
        return fresh

    def take_back(self, chunk: Chunk) -> None:
        """Keep `chunk` as a spare or free it. `Chunk.release` calls this for the last reference."""
        self.out_bytes -= chunk.capacity
        if self._closed or self.budget.contended or chunk.capacity > self.spare_bytes_max:
            self._uncharge(chunk)
        else:
            self._spares.append(chunk)
            self._spare_bytes += chunk.capacity
            while self._spare_bytes > self.spare_bytes_max:
                # Free the oldest spare: the newest has the size that the client currently needs.
                oldest = self._spares.pop(0)
                self._spare_bytes -= oldest.capacity
                self._uncharge(oldest)
        if self.on_return is not None:
            self.on_return()

    def drop_unused(self) -> None:
        """Free the spares, and the reader's chunk if it is unused."""
        # Drop the spares twice. Before `on_shortage`, a spare may hold the allowance that the
        # reader needs to exchange its chunk. Afterwards, the reader's chunk may have become a
        # spare.
        self._drop_spares()
        if self.on_shortage is not None:
            self.on_shortage()
            self._drop_spares()

    def release_memory(self) -> None:
        """Free every chunk that holds no request and no part of one."""
        if self.on_idle is not None:
            self.on_idle()
        self._drop_spares()

    def _drop_spares(self) -> None:
        spares, self._spares = self._spares, []
        self._spare_bytes = 0
        for chunk in spares:
            self._uncharge(chunk)

    def close(self) -> None:
        """Close the pool with its connection. Chunks still in use are freed when they return."""
        self._closed = True
        self.on_return = self.on_shortage = self.on_idle = None
        self.drop_unused()
        self.budget.leave(self)

    def _uncharge(self, chunk: Chunk) -> None:
        self.budget.huge_chunks -= chunk.is_huge
        self._allowance_bytes += chunk.capacity - chunk.charged_bytes
        if chunk.charged_bytes:
            self.budget.give(chunk.charged_bytes)
