"""Comparing the data of clients' reads with the stored digests, on the Python path.

The core says which blocks are covered, and decides on each mismatch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import IoThreads
from nbdserver.linux.transfers import Buffer
from nbdserver.requests import Request
from repl.core.model.coverage import Cover
from repl.core.model.differences import BLOCK_BYTES
from repl.core.model.read_check import Answer, Mismatches
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import Expected, stored_digests_of
from repl.disk.replica.uncached import READ_BYTES_MAX
from repl.node.worker.datapath.verify_jobs import JobHost

#: So many reads are remembered, because one whose client has left is never counted.
DISTRUSTING_MAX: Final = 4096


class ReadChecks:
    """The checks of one volume's reads. `run_turn` runs its argument in a turn of the core."""

    def __init__(
        self,
        volume: Volume,
        backing: Backing,
        disk: DiskQueue,
        threads: IoThreads,
        host: JobHost,
        run_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._volume = volume
        self._verification = volume.verification
        self._backing = backing
        self._disk = disk
        self._threads = threads
        self._host = host
        self._run_turn = run_turn
        #: The reads whose next attempt bypasses the page cache, oldest first.
        self._distrusting: dict[Request, None] = {}

    def defers(self, request: Request) -> bool:
        """Return whether a read must wait for writes. The core then gets the request again."""
        if not self._verification.is_read_beside_writes:
            return False
        span = request.offset, request.length
        return self._verification.defers_read(request, span, partial(self._resubmit, request))

    def cover_of(self, request: Request) -> Cover | None:
        """Describe the blocks of a read that are to be compared. None if there are none."""
        return self._verification.cover_of_read(request.offset, request.length)

    def distrusts_cache(self, request: Request) -> bool:
        """Return whether a read has met a mismatch, and so needs `read_uncached`."""
        return request in self._distrusting

    def read_uncached(self, offset: int, length: int) -> bytearray:
        """Return what the disk has in a range. Blocks. Raises OSError."""
        start, end = offset - offset % BLOCK_BYTES, offset + length
        stop = min(end + -end % BLOCK_BYTES, self._backing.size_bytes)
        data = bytearray()
        for at in range(start, stop, READ_BYTES_MAX):
            data += self._host.read(at, min(READ_BYTES_MAX, stop - at))
        del data[end - start :], data[: offset - start]
        return data

    def expected_now(self, cover: Cover) -> Expected | None:
        """Return the digests, unless that would wait for the disk."""
        return self._host.digests.expected_if_cached(cover)

    def load(self, cover: Cover, then: Callable[[Expected], None]) -> None:
        """Read the digests in a thread. `then` runs outside a turn."""

        def on_loaded(expected: Expected | None, error: Exception | None) -> None:
            assert expected is not None, error
            then(expected)

        self._threads.run(self._host.digests.expected, cover, done=on_loaded)

    def count(self, request: Request, checked_blocks: int = 0) -> None:
        """Count a read that is served. `checked_blocks` is a mask."""
        if self._distrusting:
            self._distrusting.pop(request, None)
        checked_bytes = min(request.length, checked_blocks.bit_count() * BLOCK_BYTES)
        self._verification.count_read(request.length, checked_bytes)

    def judge(self, request: Request, data: Buffer, expected: Expected) -> Answer:
        """Compare the data of a read. After `Answer.WAIT`, the core gets the request again."""
        start = expected.offset - request.offset
        mismatches = expected.mismatches(memoryview(data)[start : start + expected.length])
        answer = Answer.SERVE
        if mismatches:
            again = partial(self._again, request, expected, mismatches)
            answer = self._verification.judge_read(request, mismatches, again)
        if answer is Answer.SERVE:
            self.count(request, expected.valid)
        return answer

    def _resubmit(self, request: Request) -> None:
        if request.connection is not None:
            self._volume.client_read(request)

    def _again(self, request: Request, expected: Expected, mismatches: Mismatches) -> None:
        # The check has read the disk. If only the page cache is wrong, so must the next attempt.
        # Linux keeps a folio that is dirty or in use, so dropping the pages is not enough.
        if self._backing.direct is None:
            self._distrusting[request] = None
            if len(self._distrusting) > DISTRUSTING_MAX:
                del self._distrusting[next(iter(self._distrusting))]
            # Queued at once, so that it precedes the writes that have waited for the check.
            work = partial(self._correct_cache, expected, mismatches)
            self._disk.call(expected.offset, expected.length, work, _ignore, None, changes=True)
        self._threads.run(
            self._backing.forget_folios,
            request.offset,
            request.length,
            done=lambda _result, _error: self._run_turn(partial(self._resubmit, request)),
        )

    def _correct_cache(self, expected: Expected, mismatches: Mismatches) -> None:
        """Overwrite each misread block that is still cached with the disk's intact one. Blocks.

        A write to a part of that block would otherwise take the wrong rest to the disk.
        """
        on_disk = self.read_uncached(expected.offset, expected.length)
        for offset in sorted(mismatches.keys() - expected.mismatches(on_disk).keys()):
            start = offset - expected.offset
            block = on_disk[start : start + BLOCK_BYTES]
            cached = bytearray(len(block))
            is_cached = self._backing.preadv_cached(cached, offset)
            # Any other content is that of a heal or a later write.
            if is_cached and stored_digests_of(cached) == mismatches[offset]:
                self._backing.rewrite(block, offset)


def _ignore(io: Io) -> None:
    """Drop the result of a correction. A full or failing disk is left to the next request."""
    assert io.error is None or isinstance(io.error, OSError | MemoryError), io.error
