"""A backend that serves a plain file or a block device.

Small reads and writes of the page cache run on the event loop thread, because a system call of two
microseconds costs less than passing the work to a thread. Operations that may block go through a
`DiskQueue`. Adjacent writes of one turn are merged.

Ordering rules:

- A WRITE is acknowledged after its data is in the page cache. Every later READ therefore sees it
  and every later fdatasync covers it, on any connection.
- Overlapping requests take effect in the order of their arrival. A long zeroing (TRIM or
  WRITE_ZEROES) delays only those that overlap its unfinished part, and never a sync.
- Only one fdatasync runs at a time. Requests that need a sync meanwhile share the next one, which
  starts after they arrived.
- After a failed fdatasync, every FLUSH, FUA request and write fails.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from nbdserver.buffers import ByteBudget, Chunk, ChunkPool
from nbdserver.disk.queue import IN_PLACE_BYTES_MIN, DiskQueue, Io, Withdrawn, WriteMerger
from nbdserver.disk.ring import Ring
from nbdserver.disk.threads import IoThreads
from nbdserver.files.allocation import EXTENTS_MAX, zeroes_in
from nbdserver.files.blocking_io import OpenFile
from nbdserver.linux.transfers import Buffer, TransferFailed
from nbdserver.linux.zeroing import ZeroMode
from nbdserver.logs import log
from nbdserver.net.sendfile import FILE_DATA_BYTES_MIN, FileData
from nbdserver.protocol import (
    NBD_CMD_CACHE,
    NBD_CMD_FLAG_FAST_ZERO,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLAG_REQ_ONE,
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_EIO,
    NBD_ENOSPC,
    NBD_ENOTSUP,
)
from nbdserver.requests import Extents, Request, Responder, StatusRequest
from nbdserver.wire.contexts import BASE_ALLOCATION
from nbdserver.wire.replies import reply_read

INLINE_REQUEST_BYTES_MAX: Final = 1 << 20
INLINE_TURN_BYTES_MAX: Final = 4 << 20
# Reads of at least this size reuse a pooled buffer. For smaller ones, a new bytearray is cheaper.
POOLED_READ_BYTES_MIN: Final = 64 << 10
POOLED_READ_BYTES_MAX: Final = 256 << 20
SPARE_READ_BYTES_MAX: Final = 16 << 20
#: With this many operations in the queue, further turns wait. Ordering operations that all overlap
#: costs the square of their number.
QUEUED_MAX: Final = 1024
TRANSFER_THREADS: Final = 4

_NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))


class FileBackend:
    """A `Backend` for one file, shared by all its connections. Raises OSError if the open fails.

    `size_bytes` is the file's size when it was opened, rounded down to a multiple of `block_bytes`.
    The size must not change while the file is served. `contexts` lists the supported metadata
    contexts.
    """

    contexts: Final = (BASE_ALLOCATION,)
    _ZEROING_THREADS = 1

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        path: Path,
        *,
        read_only: bool = False,
        block_bytes: int = 1,
    ) -> None:
        file = self._file = OpenFile(path, read_only=read_only, block_bytes=block_bytes)
        self.size_bytes = file.size_bytes
        ring = self._open_ring()
        sector_bytes = 1 if file.direct is None else file.direct.sector_bytes
        self._threads = IoThreads(loop, "nbdserver-file", TRANSFER_THREADS, on_demand=True)
        #: A separate pool: zeroing can take minutes, and must not delay syncs or reads.
        self._background = IoThreads(loop, "nbdserver-zero", self._ZEROING_THREADS, on_demand=True)
        #: The context of each operation is the sequence of its requests.
        self._disk = DiskQueue(loop, file, sector_bytes, ring, self._threads, self._in_turn)
        self._merger = WriteMerger()
        self._read_pool = ChunkPool(
            ByteBudget(POOLED_READ_BYTES_MAX), POOLED_READ_BYTES_MAX, SPARE_READ_BYTES_MAX
        )
        #: The turns that wait because of `QUEUED_MAX`.
        self._backlog: deque[tuple[Responder, Sequence[Request]]] = deque()
        self._zeroings = 0
        self._sync_waiting: list[Request] = []
        self._is_syncing = False
        #: The connections whose replies are sent at the end of this turn.
        self._answered: set[Responder] = set()
        #: Those of them with READ replies that were copied from the page cache and not yet checked
        #: for writeback errors.
        self._from_cache: set[Responder] = set()
        self._errors_logged: set[tuple[str, int]] = set()
        self._closed = False

    def _open_ring(self) -> Ring | None:
        """Prepare the file for the queue, and return the ring that it uses in place of threads."""
        return None

    def close(self) -> None:
        """Wait for the disk and close the file. No connection may still be using the backend."""
        self._closed = True
        self._disk.close()
        self._threads.close()
        self._background.close()
        self._file.close()

    def submit(self, connection: Responder, requests: Sequence[Request]) -> None:
        """Execute the requests of one turn; see `Backend`."""
        self._backlog.append((connection, requests))
        self._end_turn()

    def disconnected(self, connection: Responder) -> None:
        """Cancel the requests of `connection` that may be waiting for a zeroing.

        This is safe because they were never acknowledged. It is needed because new clients wait
        until this connection has no request in flight. Requests that have started complete on their
        own.
        """
        if not self._zeroings:
            return
        turns = [turn for owner, turn in self._backlog if owner is connection]
        self._backlog = deque(each for each in self._backlog if each[0] is not connection)
        self._disk.withdraw(lambda io: _requests_of(io)[0].connection is connection)
        self._disk.submit()
        for turn in turns:
            self._fail(turn, "", Withdrawn())

    # Turns.

    def _in_turn(self, deliver: Callable[[], None]) -> None:
        deliver()
        self._end_turn()

    def _end_turn(self) -> None:
        while self._backlog and self._disk.pending < QUEUED_MAX:
            self._execute(*self._backlog.popleft())
        if self._sync_waiting and not self._is_syncing:
            waiting, self._sync_waiting, self._is_syncing = self._sync_waiting, [], True
            self._disk.sync(self._on_synced, waiting)
        if self._disk.pending:
            self._disk.submit()
        if self._from_cache:
            self._check_cached_reads()
        while self._answered:
            self._answered.pop().send_replies()

    def _check_cached_reads(self) -> None:
        """Close the connections in `_from_cache` without replying if a writeback has failed.

        After a failed writeback the disk holds stale data, and any process's readahead may have
        loaded that into the page cache. A client that reconnects gets an error reply to its READ.
        """
        readers, self._from_cache = self._from_cache, set()
        if self._file.lost.look():
            for connection in readers:
                connection.abandon("the file had a writeback error")

    def _execute(self, connection: Responder, requests: Sequence[Request]) -> None:
        index, count, disk, merger = 0, len(requests), self._disk, self._merger
        is_writeback, inline_bytes_left = self._file.direct is None, INLINE_TURN_BYTES_MAX
        while index < count:
            first, request = index, requests[index]
            command, offset, length = request.command, request.offset, request.length
            index += 1
            try:
                if command == NBD_CMD_FLUSH:
                    self._sync_waiting.append(request)
                    continue
                is_write = command == NBD_CMD_WRITE
                if not is_write and command != NBD_CMD_READ:
                    self._begin_other(connection, request)
                    continue
                if is_write and index < count:
                    merger.begin(offset, length)
                    while index < count and (later := requests[index]).command == NBD_CMD_WRITE:
                        if not merger.takes(later.offset, later.length):
                            break
                        index += 1
                    length = merger.length
                is_cached = is_writeback and (
                    not disk.pending or disk.order.is_clear(offset, offset + length, is_write)
                )
                inline = (
                    is_cached and length <= INLINE_REQUEST_BYTES_MAX and length <= inline_bytes_left
                )
                inline_bytes_left -= length if inline else 0
                if is_write:
                    self._write(connection, requests[first:index], offset, length, inline)
                elif is_cached:
                    self._read_through_cache(connection, request, inline)
                else:
                    self._read_later(request)
            except Exception as bug:  # a server bug: close only this client
                connection.fail(bug, [each for each in requests[first:index] if each.connection])
        self._answered.add(connection)

    # Changes and syncs.

    def _write(
        self, connection: Responder, run: Sequence[Request], offset: int, length: int, inline: bool
    ) -> None:
        payloads: list[Any] = [run[0].payload] if len(run) == 1 else [each.payload for each in run]
        if not inline:
            io = self._disk.write(offset, length, payloads, self._on_written, run)
            # A sync need not cover a write that has no reply yet, and must not wait for a zeroing.
            io.holds_sync = not (io.waits and self._zeroings)
            return
        try:
            if len(run) == 1:
                self._file.pwrite(payloads[0], offset)
            else:
                self._file.pwritev(payloads, offset)
        except OSError as error:
            self._fail(run, "write", error)
        else:
            self._acknowledge(connection, run)

    def _on_written(self, io: Io) -> None:
        run = _requests_of(io)
        if io.error is None:
            self._acknowledge(self._replying_to(run[0]), run)
        else:
            self._fail(run, "write", io.error)

    def _acknowledge(self, connection: Responder, changes: Sequence[Request]) -> None:
        """Reply to completed changes. Those with FUA wait for a sync."""
        for request in changes:
            if request.flags & NBD_CMD_FLAG_FUA:
                self._sync_waiting.append(request)
            else:
                connection.reply(request)

    def _zero(self, connection: Responder, request: Request) -> None:
        offset, length, flags = request.offset, request.length, request.flags
        mode = ZeroMode.FAST_ZEROES if flags & NBD_CMD_FLAG_FAST_ZERO else ZeroMode.ZEROES
        if request.command == NBD_CMD_TRIM:
            mode = ZeroMode.TRIM
        steps = self._file.zeroing(offset, length, mode, not flags & NBD_CMD_FLAG_NO_HOLE)

        def step() -> int | None:
            # The client will never get a reply, and other clients wait for its requests to end.
            return None if connection.closed else next(steps, None)

        self._file.allocation_now.forget()
        self._zeroings += 1
        self._disk.change_in_steps(
            offset, length, step, self._on_zeroed, [request], self._background
        )

    def _on_zeroed(self, io: Io) -> None:
        self._zeroings -= 1
        self._file.allocation_now.forget()
        (request,), error = _requests_of(io), io.error
        is_fast = request.flags & NBD_CMD_FLAG_FAST_ZERO
        if error is None:
            self._acknowledge(self._replying_to(request), [request])
        elif is_fast and isinstance(error, OSError) and error.errno == errno.ENOTSUP:
            self._replying_to(request).reply(request, NBD_ENOTSUP, text=str(error.strerror))
        else:
            self._fail([request], "trim" if request.command == NBD_CMD_TRIM else "zero", error)

    def _on_synced(self, io: Io) -> None:
        self._is_syncing = False
        if io.error is not None:
            self._fail(_requests_of(io), "fdatasync", io.error)
            return
        for request in _requests_of(io):
            self._replying_to(request).reply(request)

    # Reads.

    def _read_through_cache(self, connection: Responder, request: Request, inline: bool) -> None:
        file, offset, length = self._file, request.offset, request.length
        holes = None
        if connection.tells_holes:
            holes = file.allocation_now.holes_now(offset, length, file.page_cache.hidden)
            if holes is not None and len(holes) == 1:
                connection.reply_sparse(request, [length])
                return
        if (
            inline
            and holes is None
            and length >= FILE_DATA_BYTES_MIN
            and connection.sends_at_once(length)
            and file.page_cache.holds(offset, length)
            and not file.lost.look()
        ):
            connection.reply_file(
                request, FileData(file.descriptor, offset, length, file.lost.look)
            )
            return
        hold = self._read_pool.take(length) if length >= POOLED_READ_BYTES_MIN else None
        data = memoryview(bytearray(length)) if hold is None else hold.view[:length]
        if inline and file.read_cached(data, offset):
            self._from_cache.add(connection)
            reply_read(request, data, holes, hold)
            return
        done = partial(self._on_read, hold, lambda _data: holes)
        if holes is None:
            self._disk.read(offset, length, data, done, [request])
        else:
            work = partial(file.read_extents, data, offset, holes)
            self._disk.call(offset, length, work, done, [request], changes=False)

    def _read_later(self, request: Request) -> None:
        """Queue a READ whose holes the file system cannot tell now, and find them in its data."""
        length = request.length
        hold = self._read_pool.take(length) if length > IN_PLACE_BYTES_MIN else None
        into = None if hold is None else hold.view[:length]
        done = partial(self._on_read, hold, zeroes_in)
        self._disk.read(request.offset, length, into, done, [request])

    def _on_read(
        self, hold: Chunk | None, find_holes: Callable[[Buffer], Extents | None], io: Io
    ) -> None:
        (request,), data = _requests_of(io), cast(Buffer, io.result)
        if io.error is None:
            holes = find_holes(data) if self._replying_to(request).tells_holes else None
            reply_read(request, data, holes, hold)
            return
        if hold is not None:
            hold.release()
        self._fail([request], "read", io.error)

    # The other requests.

    def _begin_other(self, connection: Responder, request: Request) -> None:
        file, offset, length = self._file, request.offset, request.length
        if request.command in (NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES):
            self._zero(connection, request)
        elif request.command == NBD_CMD_CACHE:
            if file.direct is None:
                self._query(request, partial(file.prefetch, offset, length))
            else:
                connection.reply(request)  # a hint for a cache that is not used
        elif file.allocation_now.is_known_data(offset, length):
            self._on_queried(request, [(length, 0)], None)
        else:
            count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
            self._query(request, partial(file.allocation.extents, offset, length, count_max))

    def _query(self, request: Request, work: Callable[[], object]) -> None:
        """Run a CACHE or a BLOCK_STATUS. Its range may be huge, so it delays no later write."""

        def on_done(result: object, error: Exception | None) -> None:
            if not self._closed:
                self._in_turn(partial(self._on_queried, request, result, error))

        def on_clear(io: Io) -> None:
            if io.error is None:
                self._threads.run(work, done=on_done)
            else:
                self._fail([request], "", io.error)

        offset, length = request.offset, request.length
        if self._disk.order.is_clear(offset, offset + length, False):
            self._threads.run(work, done=on_done)
        else:
            self._disk.call(offset, length, lambda: None, on_clear, [request], changes=False)

    def _on_queried(self, request: Request, result: object, error: Exception | None) -> None:
        if error is not None:
            self._fail([request], "hole lookup", error)
        elif isinstance(request, StatusRequest):
            statuses = dict.fromkeys(request.contexts, cast(Extents, result))
            self._replying_to(request).reply_status(request, statuses)
        else:
            self._replying_to(request).reply(request)

    # Replies.

    def _replying_to(self, request: Request) -> Responder:
        """Return the request's connection, whose replies are sent at the end of this turn."""
        assert request.connection is not None
        self._answered.add(request.connection)
        return request.connection

    def _fail(self, requests: Sequence[Request], operation: str, error: Exception) -> None:
        """Reply with a disk error, and log it if it is the first of its kind.

        A withdrawn request has lost its client. Any other exception is a server bug, and closes the
        requests' connections.
        """
        if not isinstance(error, OSError):
            for request in requests:
                if isinstance(error, Withdrawn):
                    self._replying_to(request).reply(request)
                else:
                    self._replying_to(request).fail(error, [request])
            return
        number = error.errno or errno.EIO
        if (operation, number) not in self._errors_logged:
            self._errors_logged.add((operation, number))
            log.error("%s: %s failed: %s", self._file.path, operation, error.strerror)
        code, text = (
            NBD_ENOSPC if number in _NO_SPACE else NBD_EIO,
            f"{operation}: {error.strerror}",
        )
        # The offset in the error of merged writes may lie outside a request.
        at = error.at if isinstance(error, TransferFailed) and len(requests) == 1 else None
        for request in requests:
            self._replying_to(request).reply(request, code, text=text, at=at)


def _requests_of(io: Io) -> Sequence[Request]:
    return cast("Sequence[Request]", io.context)
