"""The receive buffer of a connection: a window on a `Chunk` that advances with parsing.

The kernel receives directly into chunks, and payloads are slices of them. Python copies only the
received part of a request that would straddle the end of a chunk, and copies it once. Subclasses do
the parsing.
"""

from __future__ import annotations

from typing import Final

from nbdserver.buffers import CHUNK_BYTES, Chunk, ChunkPool

# With less free space than this, the system call would dominate the cost of a receive, so the next
# chunk is started.
ROOM_BYTES_MIN: Final = 32 << 10
# For requests of at least this size, it pays to end a receive at a request boundary, so that the
# next request does not straddle the end of the chunk.
LARGE_REQUEST_BYTES: Final = 64 << 10
# At a request boundary, the next request is assumed to be as large as the last one, up to this
# size.
EXPECTED_REQUEST_BYTES_MAX: Final = 4 << 20


class ReceiveWindow:
    """The received but unparsed bytes of one connection, from `_start` to `_end` in `_chunk`.

    `_wanted_bytes` is the length of the request at `_start`, or at a request boundary the expected
    length of the next one. `_skip_bytes` is the number of incoming bytes to discard. `header_bytes`
    is the minimum size of a request.
    """

    __slots__ = (
        "_chunk",
        "_end",
        "_header_bytes",
        "_pool",
        "_skip_bytes",
        "_start",
        "_wanted_bytes",
    )

    def __init__(self, pool: ChunkPool, header_bytes: int) -> None:
        self._pool = pool
        self._header_bytes = header_bytes
        self._chunk: Chunk | None = None
        self._start = 0
        self._end = 0
        self._wanted_bytes = header_bytes
        self._skip_bytes = 0
        pool.on_shortage = self._give_up_unused

    @property
    def in_mid_request(self) -> bool:
        """True if the bytes received so far end inside a request."""
        return self._start != self._end or self._skip_bytes > 0

    @property
    def waits_for_large_payload(self) -> bool:
        """True while a chunk larger than `CHUNK_BYTES` is held for an incomplete payload."""
        return (
            self._start != self._end
            and self._chunk is not None
            and self._chunk.capacity > CHUNK_BYTES
        )

    def room(self) -> memoryview | None:
        """Return a non-empty buffer to receive into, or None if the pool's limits allow none.

        If a limit has left complete requests unparsed, take those before calling this.
        """
        chunk, wanted = self._chunk, self._wanted_bytes
        if chunk is None or not self._fits(chunk, wanted):
            chunk = self._make_room(chunk, wanted)
            if chunk is None:
                return None
        start, end = self._start, self._end
        # Cap the receive so that the unparsed bytes either fit into an ordinary chunk, or are a
        # single request that fits into this one. `_give_up_unused` relies on that to move them when
        # other clients need memory.
        most = start + (CHUNK_BYTES if start == end else max(wanted, CHUNK_BYTES))
        if wanted >= LARGE_REQUEST_BYTES and start + 2 * wanted > chunk.capacity:
            # A second request of this size would straddle the end of the chunk and need copying.
            most = min(most, start + wanted)
        return chunk.view[end:most]

    def received(self, count_bytes: int) -> None:
        """Record that `count_bytes` were received into the start of the last `room()`."""
        self._end += count_bytes

    def close(self) -> None:
        """Release the current chunk and discard all unparsed input."""
        self._let_go()
        self._skip_bytes = 0

    def _let_go(self) -> None:
        """Release the window's reference to the chunk. Requests in it keep their own references."""
        chunk, self._chunk = self._chunk, None
        self._start = self._end = 0
        if chunk is not None:
            chunk.release()

    def _give_up_unused(self) -> None:
        """Release a chunk that is charged to the shared budget, because other clients need memory.

        The chunk is kept if a parsed request still refers to it, or if it is receiving a large
        request that fits into it. A partial request that needs only an ordinary chunk, or a larger
        chunk than this one, is moved to a chunk that is not charged to the budget.
        """
        chunk = self._chunk
        if chunk is None or not chunk.charged_bytes or chunk.holders != 1:
            return
        start, end = self._start, self._end
        pending = end - start
        if not pending:
            self._wanted_bytes = self._header_bytes
            self._let_go()
        elif pending <= CHUNK_BYTES and not CHUNK_BYTES < self._wanted_bytes <= chunk.capacity:
            fresh = self._pool.exchange(chunk)
            if fresh is not None:
                fresh.view[:pending] = chunk.view[start:end]
                self._chunk, self._start, self._end = fresh, 0, pending

    def _fits(self, chunk: Chunk, wanted: int) -> bool:
        if self._start == self._end and chunk.holders == 1:
            # All received requests are parsed and replied to, so reuse the chunk from its start.
            self._start = self._end = 0
        capacity = chunk.capacity
        if self._start + wanted > capacity:
            return False
        if capacity - self._end >= ROOM_BYTES_MIN:
            return True
        return self._start != self._end and wanted > ROOM_BYTES_MIN

    def _make_room(self, chunk: Chunk | None, wanted: int) -> Chunk | None:
        """Move the incomplete request, if any, to a place where `wanted` bytes fit.

        Returns the chunk to receive into, or None if the pool's limits allow none.
        """
        start, end = self._start, self._end
        pending = end - start
        if chunk is not None:
            if chunk.holders == 1 and wanted <= chunk.capacity:
                # No request refers to this chunk, so reuse it. The two slices may overlap.
                chunk.view[:pending] = chunk.view[start:end]
                self._start, self._end = 0, pending
                return chunk
            if not pending:
                # Release the chunk first: it may be the only one that the pool can hand out.
                self._let_go()
                chunk = None
        fresh = self._pool.take(wanted)
        if fresh is None and not pending:
            # `wanted` is only a prediction here. The next request may fit into a smaller chunk.
            fresh = self._pool.take(self._header_bytes)
        if fresh is None:
            return None
        chunk = self._chunk  # `take` may have exchanged it through `_give_up_unused`
        if chunk is not None:
            fresh.view[:pending] = chunk.view[self._start : self._end]
            chunk.release()
        self._chunk = fresh
        self._start, self._end = 0, pending
        return fresh

    def _rest_at(self, position: int, wanted: int) -> None:
        """Record that parsing stopped at `position`.

        `wanted` is the length of the request there, or at a request boundary the expected length.
        """
        self._start = position
        if position == self._end and wanted > EXPECTED_REQUEST_BYTES_MAX:
            # Do not keep a very large buffer just in case another such request follows.
            wanted = self._header_bytes
            self._let_go()
        self._wanted_bytes = wanted
        if self._pool.budget.contended:
            # A waiting client has already asked for unused buffers, but this one was in use then.
            self._give_up_unused()

    def _skip(self) -> bool:
        """Discard received bytes up to `_skip_bytes`. Return True once all have been skipped."""
        skipped = min(self._skip_bytes, self._end - self._start)
        self._start += skipped
        self._skip_bytes -= skipped
        self._wanted_bytes = self._header_bytes
        return not self._skip_bytes
