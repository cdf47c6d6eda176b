"""The file operations that may block (`FileWork`), and the threads that run them (`FileThreads`).

`FileWork` knows the file descriptor but nothing about connections. A disk error becomes an
`Outcome` with an NBD error number and a message. The first error of each operation and errno is
logged.

After a failed fdatasync, the kernel may have dropped the pages that it could not write. From then
on every write and sync fails. Reads also fail after a writeback error, because they could return
data older than an acknowledged write.

There are three thread pools, so that no kind of work waits behind another:

- single operations: uncached reads, large writes and block status queries;
- long operations (zeroing), which run in steps and take turns;
- syncs.

A worker thread never touches a connection, except to check whether it is closed. It produces an
`Outcome`, and the outcomes are delivered in batches on the event loop thread.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nbdserver.buffers import Chunk
from nbdserver.disk.direct import DirectIo
from nbdserver.files.allocation import EXTENTS_MAX, HOLE, Allocation, NextData, cut
from nbdserver.linux.holes import FindData, next_data, next_data_now
from nbdserver.linux.writeback import LostWrites
from nbdserver.linux.zeroing import Zeroing, ZeroMode, punching_zeroes
from nbdserver.logs import log
from nbdserver.protocol import (
    NBD_CMD_FLAG_FAST_ZERO,
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLAG_REQ_ONE,
    NBD_CMD_TRIM,
    NBD_EIO,
    NBD_ENOSPC,
    NBD_ENOTSUP,
)
from nbdserver.requests import Data, Extents, Part, Request, StatusRequest

SINGLE_THREADS: Final = 4


@dataclass(slots=True)
class Outcome:
    """The result of a request.

    `bug` is an unexpected exception in the server. `error` is a Linux errno, `text` explains it,
    and `at` is the offset of the failed byte if that is known. On success, at most one of `data`,
    `parts` and `statuses` is set.
    """

    error: int = 0
    text: str = ""
    at: int | None = None
    data: Data | None = None
    parts: Sequence[Part] | None = None
    statuses: Mapping[int, Extents] | None = None
    hold: Chunk | None = None
    bug: Exception | None = None


#: `Work` does a whole single operation. `Step` does one step of a long operation and returns None
#: if more steps remain.
Work = Callable[[], Outcome]
Step = Callable[[], Outcome | None]


class FileThreads:
    """The thread pools. `deliver` gets batches of (request, outcome) on the event loop thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deliver: Callable[[Sequence[tuple[Request, Outcome]]], None],
    ) -> None:
        self._loop = loop
        self._deliver = deliver
        self._finished: deque[tuple[Request, Outcome]] = deque()
        self._single = ThreadPoolExecutor(SINGLE_THREADS, thread_name_prefix="nbdserver-file")
        self._long = ThreadPoolExecutor(1, thread_name_prefix="nbdserver-zero")
        self._sync = ThreadPoolExecutor(1, thread_name_prefix="nbdserver-sync")

    def close(self) -> None:
        """Wait for all submitted work to finish. Undelivered outcomes are never delivered."""
        for pool in (self._single, self._long, self._sync):
            pool.shutdown(wait=True)

    def run(self, request: Request, work: Work) -> None:
        """Run a single operation in a worker thread."""
        self._single.submit(self._do, request, work)

    def run_steps(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        """Run a long operation step by step, taking turns with the other long operations.

        `progressed` is called on the event loop thread after every step but the last. Once the
        connection is closed, no further step starts: the request was never acknowledged, and other
        clients are waiting for it to end.
        """
        self._long.submit(self._do_step, request, step, progressed)

    def sync(self, work: Callable[[], Outcome], done: Callable[[Outcome], None]) -> None:
        """Run a sync in the sync thread, then call `done` on the event loop thread."""
        self._sync.submit(self._do_sync, work, done)

    def _do(self, request: Request, work: Work) -> None:
        self._finish(request, _guarded(work))

    def _do_step(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        connection = request.connection
        outcome = Outcome() if connection is None or connection.closed else _guarded(step)
        if outcome is not None:
            self._finish(request, outcome)
        else:
            self._loop.call_soon_threadsafe(self._next_step, request, step, progressed)

    def _next_step(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        self.run_steps(request, step, progressed)
        progressed()

    def _do_sync(self, work: Work, done: Callable[[Outcome], None]) -> None:
        outcome = _guarded(work)
        assert outcome is not None
        self._loop.call_soon_threadsafe(done, outcome)

    def _finish(self, request: Request, outcome: Outcome | None) -> None:
        assert outcome is not None
        self._finished.append((request, outcome))
        self._loop.call_soon_threadsafe(self._deliver_all)

    def _deliver_all(self) -> None:
        batch = []
        while self._finished:
            batch.append(self._finished.popleft())
        if batch:
            self._deliver(batch)


def _guarded(work: Step) -> Outcome | None:
    try:
        return work()
    except Exception as bug:  # a server bug: logged when the outcome is delivered
        return Outcome(bug=bug)


#: The most bytes that one CACHE request reads ahead.
CACHE_BYTES_MAX: Final = 64 << 20

_NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))


class FileWork:
    """The operations on one open file. The caller owns the descriptor."""

    def __init__(
        self, descriptor: int, path: Path, size_bytes: int, block_bytes: int, *, device: bool
    ) -> None:
        self._descriptor = descriptor
        self._path = path
        self._device = device
        self._punching_zeroes = punching_zeroes(descriptor)
        self._errors_logged: set[tuple[str, int]] = set()
        self.lost = LostWrites.of(str(path))
        #: For the event loop thread. It never blocks, but may report data that is only in the page
        #: cache as a hole.
        self.allocation = Allocation(self._checked_lookup(next_data_now, size_bytes), block_bytes)
        self._allocation = Allocation(self._checked_lookup(next_data, size_bytes), block_bytes)
        self.sync_failed = False
        #: Set if the descriptor is in direct mode. Only `zeroing` and `status` work then.
        self.direct: DirectIo | None = None

    def close(self) -> None:
        """Close the writeback error watch, `lost`. The caller's descriptor stays open."""
        self.lost.close()

    def _checked_lookup(self, find_data: FindData, size_bytes: int) -> NextData:
        def find(offset: int) -> tuple[int, int] | None:
            found = find_data(self._descriptor, size_bytes, offset)
            if found is None or found[0] > offset:
                self._check_writeback()
            return found

        return find

    def _check_writeback(self) -> None:
        """Raise OSError if a writeback has failed, because the disk may then hold stale data.

        Call this before an operation that may read the disk, and again after getting a result that
        may not have come from the page cache.
        """
        if self.lost.look():
            raise OSError(errno.EIO, "the file had a writeback error")

    def failed(self, operation: str, error: OSError, at: int | None = None) -> Outcome:
        """Return the outcome for a disk error, and log the error if it is the first of its kind."""
        number = error.errno or errno.EIO
        if (operation, number) not in self._errors_logged:
            self._errors_logged.add((operation, number))
            log.error("%s: %s failed: %s", self._path, operation, error.strerror)
        wire = NBD_ENOSPC if number in _NO_SPACE else NBD_EIO
        return Outcome(wire, f"{operation}: {error.strerror}", at)

    def write(self, request: Request) -> Outcome:
        """Execute a WRITE."""
        data, offset = request.payload, request.offset
        self.lost.look_before_write(offset, request.length)  # an error found here fails later reads
        try:
            self.check_no_failed_sync()
            while data:
                written = os.pwrite(self._descriptor, data, offset)
                data = data[written:]
                offset += written
        except OSError as error:
            return self.failed("write", error, offset)
        return Outcome()

    def read(self, request: Request, data: memoryview, hold: Chunk | None) -> Outcome:
        """Execute a READ by reading its whole range into `data`."""
        outcome = self._fill(data, request.offset)
        outcome.hold = hold
        if not outcome.error:
            outcome.data = data
        return outcome

    def read_parts(
        self,
        request: Request,
        parts: list[tuple[int, int]],
        data: memoryview,
        hold: Chunk | None,
    ) -> Outcome:
        """Execute a READ with known holes, reading each data extent to its position in `data`."""
        position = 0
        outcome = Outcome()
        for length, status in parts:
            if not status & HOLE and not outcome.error:
                piece = data[position : position + length]
                outcome = self._fill(piece, request.offset + position)
            position += length
        outcome.hold = hold
        if not outcome.error:
            outcome.parts = cut(data, parts)
        return outcome

    def _fill(self, data: memoryview, offset: int) -> Outcome:
        position = 0
        try:
            self._check_writeback()
            while position < len(data):
                count = os.preadv(self._descriptor, (data[position:],), offset + position)
                if not count:
                    raise OSError(errno.EIO, "the file is shorter than when it was opened")
                position += count
            self._check_writeback()
        except OSError as error:
            return self.failed("read", error, offset + position)
        return Outcome()

    def zeroing(self, request: Request) -> tuple[Zeroing, Step]:
        """Prepare a TRIM or WRITE_ZEROES. Return its state and a function that runs one step."""
        trims = request.command == NBD_CMD_TRIM
        fast = bool(request.flags & NBD_CMD_FLAG_FAST_ZERO)
        mode = ZeroMode.TRIM if trims else ZeroMode.FAST_ZEROES if fast else ZeroMode.ZEROES
        may_punch = self._punching_zeroes and not request.flags & NBD_CMD_FLAG_NO_HOLE
        zeroing = Zeroing(
            self._descriptor,
            request.offset,
            request.length,
            mode,
            may_punch=trims or may_punch,
            device=self._device,
            direct=self.direct,
        )

        def step() -> Outcome | None:
            self.lost.look_before_write(request.offset, request.length)
            try:
                self.check_no_failed_sync()
                return Outcome() if zeroing.step() else None
            except OSError as error:
                if error.errno == errno.ENOTSUP and fast:
                    return Outcome(NBD_ENOTSUP, str(error.strerror))
                return self.failed("trim" if trims else "zero", error)

        return zeroing, step

    def cache(self, request: Request) -> Outcome:
        """Execute a CACHE by asking the kernel to read ahead at most `CACHE_BYTES_MAX`.

        This is only a hint, so the request succeeds even if the kernel rejects it.
        """
        length = min(request.length, CACHE_BYTES_MAX)
        self.lost.look()  # detect a writeback error before readahead can cache stale data
        try:
            os.posix_fadvise(self._descriptor, request.offset, length, os.POSIX_FADV_WILLNEED)
        except OSError as error:
            log.debug("%s: readahead failed: %s", self._path, error.strerror)
        return Outcome()

    def status(self, request: StatusRequest) -> Outcome:
        """Execute a BLOCK_STATUS for `base:allocation`, the only context of a file."""
        count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
        try:
            extents: Extents = self._allocation.extents(request.offset, request.length, count_max)
        except OSError as error:
            return self.failed("hole lookup", error)
        return Outcome(statuses=dict.fromkeys(request.contexts, extents))

    def sync(self) -> Outcome:
        """Make all completed writes durable."""
        try:
            self.check_no_failed_sync()
            os.fdatasync(self._descriptor)
            # The kernel reports a writeback error once per open file. Another call on this
            # descriptor may have consumed it, so that fdatasync succeeded.
            self._check_writeback()
        except OSError as error:
            self.sync_failed = True
            return self.failed("fdatasync", error)
        return Outcome()

    def check_no_failed_sync(self) -> None:
        """Raise OSError if a sync has failed."""
        if self.sync_failed:
            raise OSError(errno.EIO, "an earlier fdatasync failed, so written data may be lost")
