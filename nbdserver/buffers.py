"""Receive buffers that are filled by the kernel and given back by reference count.

A `Chunk` is one contiguous buffer that many requests share: their payloads are slices of it. Its
pool gets it back when the last holder releases it. A `ByteBudget` bounds what all pools and all
unanswered reads of a process may hold together.

Chunks are anonymous mappings and not bytearrays: the kernel backs a page only when a byte arrives
in it, so that a client which announces 32 MiB and sends nothing costs an address range and no
memory. Everything here belongs to the loop's thread; nothing is locked.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable
from typing import Final

from nbdserver.errors import LocalError
from nbdserver.protocol import PAYLOAD_BYTES_MAX, REQUEST_BYTES

# One payload of 1 MiB and the headers around it fit, so that a stream of such writes, which is
# what kernels and copy tools send, needs no larger chunk.
CHUNK_BYTES: Final = (1 << 20) + 4096
CHUNK_BYTES_MAX = PAYLOAD_BYTES_MAX + REQUEST_BYTES + 4096
#: What counts as going on while others wait for bytes.
CONTENDED_STEP_BYTES = 1 << 20


class Chunk:
    """A buffer with a count of holders. `view` is writable and spans `capacity` bytes."""

    __slots__ = ("_pool", "capacity", "charged_bytes", "holders", "view")

    def __init__(self, pool: ChunkPool, capacity: int, charged_bytes: int) -> None:
        self._pool = pool
        self.capacity = capacity
        self.charged_bytes = charged_bytes
        self.holders = 1
        mapping = mmap.mmap(-1, capacity, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.view = memoryview(mapping)

    def retain(self) -> None:
        """Keep the bytes as they are until one more `release()`."""
        self.holders += 1

    def release(self) -> None:
        """Give up one hold; the last one sends the chunk back to its pool."""
        holders = self.holders - 1
        self.holders = holders
        if holders <= 0:
            if holders < 0:
                raise LocalError("a chunk was released more often than retained")
            self._pool.take_back(self)
        if holders <= 1 and self._pool.budget.contended:
            # The last hold may be its reader's, who keeps it only for what comes next; or its
            # reader can exchange another one now.
            self._pool.drop_unused()


class ByteBudget:
    """Bytes that connections may hold together; who finds it spent waits for its turn.

    Clients are known by their pools. While somebody waits nobody who came later gets anything: a
    few clients that always want more would else leave nothing for one large request, for ever.
    """

    __slots__ = ("_pools", "_waiting", "limit_bytes", "used_bytes")

    def __init__(self, limit_bytes: int = 512 << 20) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        #: What has them try again, oldest first.
        self._waiting: dict[ChunkPool, Callable[[], None]] = {}
        self._pools: set[ChunkPool] = set()

    @property
    def contended(self) -> bool:
        """True while somebody waits, so that nobody should keep what he does not use."""
        return bool(self._waiting)

    def steps(self, moved_bytes: int) -> int:
        """How far a client has come with what it holds: every byte counts, but while others wait
        only whole steps, or a byte now and then would hold what they need for ever."""
        return moved_bytes // CONTENDED_STEP_BYTES if self.contended else moved_bytes

    def free_bytes(self, pool: ChunkPool) -> int:
        """What the client of `pool` may take; below zero once more was promised than there is."""
        if self._waiting and next(iter(self._waiting)) is not pool:
            return 0
        return self.limit_bytes - self.used_bytes

    def take(self, count_bytes: int, pool: ChunkPool) -> bool:
        """Reserve `count_bytes`; False, and nothing reserved, if they are not to be had."""
        if count_bytes > self.free_bytes(pool):
            if self._waiting:
                # Nobody has anything to collect.
                return False
            self._collect()
            if count_bytes > self.free_bytes(pool):
                return False
        self.used_bytes += count_bytes
        return True

    def force(self, count_bytes: int) -> None:
        """Reserve what is already promised, above the limit if need be."""
        self.used_bytes += count_bytes

    def give(self, count_bytes: int) -> None:
        """Return `count_bytes` and let whoever has waited longest try again."""
        self.used_bytes -= count_bytes
        self._call_next()

    def wait(self, pool: ChunkPool, try_again: Callable[[], None]) -> None:
        """Call `try_again` each time that something was given back and it is this client's turn,
        until `served`: now, if anybody has what he does not use. A client that does nothing would
        keep that for ever."""
        if pool not in self._waiting:
            self._waiting[pool] = try_again
            if len(self._waiting) == 1:
                self._collect()

    def served(self, pool: ChunkPool) -> None:
        """The client of `pool` waits no longer, so it is the next one's turn."""
        if self._waiting.pop(pool, None) is not None:
            self._call_next()

    def _call_next(self) -> None:
        if self._waiting:
            next(iter(self._waiting.values()))()

    def _collect(self) -> None:
        for pool in self._pools:
            pool.drop_unused()

    def join(self, pool: ChunkPool) -> None:
        """From now on `pool` is asked for what it does not use when bytes run short."""
        self._pools.add(pool)

    def leave(self, pool: ChunkPool) -> None:
        """`pool` has nothing to give any more, and waits for nothing."""
        self._pools.discard(pool)
        self.served(pool)


class ChunkPool:
    """The chunks of one connection: a few spare ones, and a bound on what is out.

    One `CHUNK_BYTES` of what a pool holds is outside the shared budget, so that every connection
    can always receive requests of up to 1 MiB, one after another, whatever the others hold.
    """

    __slots__ = (
        "_allowance_bytes",
        "_closed",
        "_spare_bytes",
        "_spares",
        "budget",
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
        #: Has the reader release the chunk that it receives into, if nothing is in that.
        self.on_shortage: Callable[[], None] | None = None
        #: The limit by whose name the last `take` that failed did.
        self.short_of = ""
        self._spares: list[Chunk] = []
        self._spare_bytes = 0
        self._allowance_bytes = CHUNK_BYTES
        self._closed = False
        budget.join(self)

    def take(self, capacity: int = CHUNK_BYTES) -> Chunk | None:
        """A chunk of at least `capacity` bytes with one holder, or None while limits forbid it.

        Raises OSError if the system has no memory for it, and LocalError above `CHUNK_BYTES_MAX`: a
        length from a client must be bounded before.
        """
        if capacity > CHUNK_BYTES_MAX:
            raise LocalError(f"asked for a chunk of {capacity} bytes")
        capacity = max(capacity, CHUNK_BYTES)
        # The one that came back last first: it is the likeliest to lie in the processor's cache.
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
            came_back = self._allowance_bytes
            self._allowance_bytes += allowance
            if not came_back:
                self.short_of = "total_bytes"
                return None
            # A spare of its own was dropped for this, and with the allowance back less is needed.
        try:
            chunk = Chunk(self, capacity, charged)
        except OSError:
            self._allowance_bytes += allowance
            self.budget.give(charged)
            raise
        self.out_bytes += capacity
        return chunk

    def exchange(self, chunk: Chunk) -> Chunk | None:
        """A chunk that costs nothing in place of a larger one, for its only holder, who gives that
        up with this; None, and nothing is changed, while the allowance is in use elsewhere, or if
        the system has no memory."""
        if self._allowance_bytes + chunk.capacity - chunk.charged_bytes < CHUNK_BYTES:
            return None
        try:
            fresh = Chunk(self, CHUNK_BYTES, 0)
        except OSError:
            # Another client is the one that asks for bytes now, and it would end with that.
            return None
        self._allowance_bytes = 0
        self.out_bytes += CHUNK_BYTES - chunk.capacity
        self.budget.give(chunk.charged_bytes)
        return fresh

    def take_back(self, chunk: Chunk) -> None:
        """Called by the last release of a chunk."""
        self.out_bytes -= chunk.capacity
        if self._closed or self.budget.contended or chunk.capacity > self.spare_bytes_max:
            self._uncharge(chunk)
        else:
            self._spares.append(chunk)
            self._spare_bytes += chunk.capacity
            while self._spare_bytes > self.spare_bytes_max:
                # The oldest goes: the newest has the size that this client needs now.
                oldest = self._spares.pop(0)
                self._spare_bytes -= oldest.capacity
                self._uncharge(oldest)
        if self.on_return is not None:
            self.on_return()

    def drop_unused(self) -> None:
        """Free what nobody uses."""
        # One of them may hold the allowance, for which the reader can exchange its own chunk; and
        # the reader's may become a spare.
        self._drop_spares()
        if self.on_shortage is not None:
            self.on_shortage()
            self._drop_spares()

    def _drop_spares(self) -> None:
        spares, self._spares = self._spares, []
        self._spare_bytes = 0
        for chunk in spares:
            self._uncharge(chunk)

    def close(self) -> None:
        """The connection is gone: chunks still held are freed when they come back."""
        self._closed = True
        self.on_return = self.on_shortage = None
        self.drop_unused()
        self.budget.leave(self)

    def _uncharge(self, chunk: Chunk) -> None:
        self._allowance_bytes += chunk.capacity - chunk.charged_bytes
        if chunk.charged_bytes:
            self.budget.give(chunk.charged_bytes)
