"""Reading the old blocks of small saves in the area's thread, all at the same time."""

from __future__ import annotations

import contextlib
import mmap
import os
import select
import time
from operator import itemgetter
from typing import Final

from nbdserver.disk.queue import RETRY_S
from nbdserver.disk.ring import DEPTH, READ, IoUring, address_of
from repl.core.model.differences import Span
from repl.disk.delta.delta import Piece
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.backing import Backing

#: The reads that run together have at most this much data.
GROUP_BYTES: Final = 256 << 10

_length_of: Final = itemgetter(1)


class OldBlocks:
    """A reader of a backing in direct mode, for one thread at a time."""

    def __init__(self, backing: Backing) -> None:
        self._backing = backing
        self._buffer: memoryview | None = None
        self._ring: IoUring | None = None
        #: Whether reads may be in the ring. After an error they stay there, and own the buffer.
        self._is_busy = False

    def read(self, spans: list[Span]) -> tuple[list[Piece], list[Span]]:
        """Return the blocks of the spans, and the spans that need a careful read instead.

        Each span must begin on a block.
        """
        if self._is_busy:
            return [], spans
        if max(map(_length_of, spans)) > GROUP_BYTES:
            spans = [
                (start, min(GROUP_BYTES, offset + length - start))
                for offset, length in spans
                for start in range(offset, offset + length, GROUP_BYTES)
            ]
        pieces: list[Piece] = []
        failed: list[Span] = []
        try:
            if self._buffer is None:
                self._buffer = memoryview(mmap.mmap(-1, GROUP_BYTES, flags=mmap.MAP_PRIVATE))
            buffer = self._buffer
            while (done := len(pieces) + len(failed)) < len(spans):
                start = 0
                for index, count in enumerate(self._fill(buffer, spans[done : done + DEPTH]), done):
                    offset, length = spans[index]
                    if count == length and not length % BLOCK_BYTES:
                        data = buffer[start : start + length].tobytes()
                        pieces.append((offset // BLOCK_BYTES, data))
                    else:
                        failed.append((offset, length))
                    start += length
            self._backing.end_reads()
        except (OSError, MemoryError):
            return [], spans
        return pieces, failed

    def close(self) -> None:
        """Give the ring and the memory back, without blocking. A later read takes new ones."""
        ring = self._ring
        self._ring = None
        if not self._is_busy:
            self._buffer = None
        if ring is not None:
            ring.close()

    def _fill(self, buffer: memoryview, spans: list[Span]) -> list[int]:
        """Read one span or more into the buffer. Return their byte counts or negative errnos."""
        if len(spans) == 1 or (ring := self._ring or self._open_ring()) is None:
            offset, length = spans[0]
            return [os.preadv(self._backing.fileno(), [buffer[:length]], offset)]
        address = address_of(buffer)
        end_address = address + GROUP_BYTES
        count = 0
        self._is_busy = True
        for offset, length in spans:
            if address + length > end_address:
                break
            ring.push(READ, offset, address, length, count)
            address += length
            count += 1
        results = _await_results(ring, count)
        self._is_busy = False
        return results

    def _open_ring(self) -> IoUring | None:
        with contextlib.suppress(OSError):  # the reads then run one after the other
            self._ring = IoUring(self._backing.fileno(), may_block=True)
        return self._ring


def _await_results(ring: IoUring, count: int) -> list[int]:
    """Start so many pushed reads, and return their results in the order of their tags."""
    while not ring.submit():
        time.sleep(RETRY_S)
    poll = select.poll()
    poll.register(ring.fileno(), select.POLLIN)
    results = ring.reap()
    while len(results) < count:
        poll.poll()
        results += ring.reap()
    return [result for _tag, result in sorted(results)]
