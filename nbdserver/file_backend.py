"""A backend that serves a plain file or a block device.

Small reads and writes of the page cache run on the event loop thread, because a system call of two
microseconds costs less than passing the work to a thread. Operations that may block go to
`FileThreads`. Adjacent writes of one turn are merged into one pwritev.

Ordering rules:

- A WRITE is acknowledged after its data is in the page cache. Every later READ therefore sees it
  and every later fdatasync covers it, on any connection.
- Requests that are in flight together are unordered, as the protocol allows. The exception is a
  zeroing (TRIM or WRITE_ZEROES): requests that overlap its range wait for it, and then run in the
  order of their arrival.
- Only one fdatasync runs at a time. Requests that need a sync meanwhile share the next one, which
  starts after they arrived.
- After a failed fdatasync, every FLUSH, FUA request and write fails.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from nbdserver.buffers import ByteBudget, Chunk, ChunkPool
from nbdserver.files.allocation import cut
from nbdserver.files.blocking_io import FileThreads, FileWork, Outcome
from nbdserver.files.range_lock import RangeLock
from nbdserver.net.sendfile import FILE_DATA_BYTES_MIN, FileData, PageCache
from nbdserver.protocol import (
    NBD_CMD_BLOCK_STATUS,
    NBD_CMD_CACHE,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
)
from nbdserver.requests import Request, Responder, StatusRequest
from nbdserver.wire.contexts import BASE_ALLOCATION
from nbdserver.wire.replies import IOVECS_MAX

INLINE_REQUEST_BYTES_MAX: Final = 1 << 20
INLINE_TURN_BYTES_MAX: Final = 4 << 20
# Reads of at least this size reuse a pooled buffer. For smaller ones, a new bytearray is cheaper.
POOLED_READ_BYTES_MIN: Final = 64 << 10
POOLED_READ_BYTES_MAX: Final = 256 << 20
SPARE_READ_BYTES_MAX: Final = 16 << 20

_ZEROING: Final = frozenset((NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES))
_WRITING: Final = _ZEROING | {NBD_CMD_WRITE}


class FileBackend:
    """A `Backend` for one file, shared by all its connections. Raises OSError if the open fails.

    `size_bytes` is the file's size when it was opened, rounded down to a multiple of `block_bytes`.
    The size must not change while the file is served. `contexts` lists the supported metadata
    contexts.
    """

    contexts: Final = (BASE_ALLOCATION,)

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        path: Path,
        *,
        read_only: bool = False,
        block_bytes: int = 1,
    ) -> None:
        access = os.O_RDONLY if read_only else os.O_RDWR
        self._descriptor = os.open(path, access | os.O_CLOEXEC)
        device = stat.S_ISBLK(os.fstat(self._descriptor).st_mode)
        found_bytes = os.lseek(self._descriptor, 0, os.SEEK_END)
        self.size_bytes = found_bytes - found_bytes % block_bytes
        #: None if Python was built against a C library without preadv2.
        self._read_flags: int | None = getattr(os, "RWF_NOWAIT", None)
        self._page_cache = PageCache(self._descriptor, self.size_bytes)
        self._work = FileWork(self._descriptor, path, self.size_bytes, block_bytes, device=device)
        self._threads = FileThreads(loop, self._deliver)
        self._range_lock = RangeLock()
        #: The requests that wait in `_range_lock` for a zeroing.
        self._held: set[Request] = set()
        #: The connections with queued READ replies that were copied from the page cache and not yet
        #: checked for writeback errors.
        self._from_cache: set[Responder] = set()
        self._sync_waiting: list[Request] = []
        self._syncing: list[Request] = []
        self._read_pool = ChunkPool(
            ByteBudget(POOLED_READ_BYTES_MAX), POOLED_READ_BYTES_MAX, SPARE_READ_BYTES_MAX
        )

    def close(self) -> None:
        """Wait for the threads and close the file. No connection may still be using the backend."""
        self._threads.close()
        self._work.close()
        self._page_cache.close()
        os.close(self._descriptor)

    def submit(self, connection: Responder, requests: Sequence[Request]) -> None:
        """Execute the requests of one turn; see `Backend`."""
        self._execute(requests)
        connection.send_replies()

    def disconnected(self, connection: Responder) -> None:
        """Cancel the requests of `connection` that are still waiting for a zeroing.

        This is safe because they were never acknowledged. It is needed because new clients wait
        until this connection has no request in flight. Requests that have started complete on their
        own.
        """
        for request in [each for each in self._held if each.connection is connection]:
            self._held.remove(request)
            connection.reply(request)

    # These methods run on the event loop thread.

    def _execute(self, requests: Sequence[Request], *, held: bool = False) -> None:
        """Execute or start `requests`.

        `held` means that they have already waited for everything that they overlap.
        """
        run: list[Request] = []
        run_end = -1
        inline_bytes_left = INLINE_TURN_BYTES_MAX
        range_lock = self._range_lock
        for request in requests:
            if not held and range_lock.busy and range_lock.must_wait(request):
                self._held.add(request)
                continue
            command, length, connection = request.command, request.length, request.connection
            try:
                if command == NBD_CMD_WRITE:
                    if (
                        length > INLINE_REQUEST_BYTES_MAX
                        or length > inline_bytes_left
                        or self._work.sync_failed
                    ):
                        self._threads.run(request, partial(self._work.write, request))
                        continue
                    inline_bytes_left -= length
                    if request.offset != run_end or len(run) == IOVECS_MAX:
                        if run:
                            self._write_run(run)
                        run = []
                    run.append(request)
                    run_end = request.offset + length
                elif command == NBD_CMD_READ:
                    inline = length <= INLINE_REQUEST_BYTES_MAX and length <= inline_bytes_left
                    inline_bytes_left -= length if inline else 0
                    if run and request.offset < run_end and run[0].offset < request.offset + length:
                        self._write_run(run)
                        run, run_end = [], -1
                    self._read(request, inline)
                elif command == NBD_CMD_FLUSH:
                    self._sync_waiting.append(request)
                else:
                    # A zeroing must not overtake an earlier write.
                    if run:
                        self._write_run(run)
                    run, run_end = [], -1
                    self._begin_other(request)
            except Exception as bug:  # a server bug: close only this client
                _fail(connection, request, bug)
        if run:
            self._write_run(run)
        if self._from_cache:
            self._check_cached_reads()
        if self._sync_waiting and not self._syncing:
            self._start_sync()

    def _check_cached_reads(self) -> None:
        """Close the connections in `_from_cache` without replying if a writeback has failed.

        After a failed writeback the disk holds stale data, and any process's readahead may have
        loaded that into the page cache. A client that reconnects gets an error reply to its READ.
        """
        readers, self._from_cache = self._from_cache, set()
        if self._work.lost.look():
            for connection in readers:
                connection.abandon("the file had a writeback error")

    def _begin_other(self, request: Request) -> None:
        command = request.command
        if command in _ZEROING:
            self._range_lock.begin(request)
            self._work.allocation.forget()
            zeroing, step = self._work.zeroing(request)
            self._threads.run_steps(
                request, step, lambda: self._on_zeroing_step(request, zeroing.position)
            )
        elif command == NBD_CMD_CACHE:
            self._threads.run(request, partial(self._work.cache, request))
        else:
            assert command == NBD_CMD_BLOCK_STATUS and isinstance(request, StatusRequest)
            if self._work.allocation.is_known_data(request.offset, request.length):
                data = ((request.length, 0),)
                statuses = dict.fromkeys(request.contexts, data)
                request.connection.reply_status(request, statuses)  # type: ignore[union-attr]
            else:
                self._threads.run(request, partial(self._work.status, request))

    def _write_run(self, run: list[Request]) -> None:
        """Write a run of contiguous WRITEs and reply to them. Those with FUA wait for a sync."""
        failure = None
        offset = run[0].offset
        self._work.lost.look_before_write(offset, run[-1].offset + run[-1].length - offset)
        try:
            if len(run) == 1:
                payload = run[0].payload
                assert payload is not None
                written = os.pwrite(self._descriptor, payload, run[0].offset)
                if written != len(payload):
                    _write_all(self._descriptor, payload[written:], run[0].offset + written)
            else:
                self._write_many(run)
        except OSError as error:
            failure = self._work.failed("write", error)
        for request in run:
            connection = request.connection
            assert connection is not None
            if failure is not None:
                connection.reply(request, failure.error, text=failure.text)
            elif request.flags & NBD_CMD_FLAG_FUA:
                self._sync_waiting.append(request)
            else:
                connection.reply(request)

    def _write_many(self, run: list[Request]) -> None:
        payloads = [request.payload for request in run if request.payload is not None]
        offset = run[0].offset
        written = os.pwritev(self._descriptor, payloads, offset)
        for payload in payloads:
            # If the pwritev was short, write the remainder.
            if written < len(payload):
                _write_all(self._descriptor, payload[written:], offset + written)
            written = max(0, written - len(payload))
            offset += len(payload)

    def _read(self, request: Request, inline: bool) -> None:
        connection, offset, length = request.connection, request.offset, request.length
        assert connection is not None
        parts = None
        if connection.tells_holes:
            parts = self._work.allocation.holes_now(offset, length, self._page_cache.hidden)
            if parts is not None and len(parts) == 1:
                connection.reply_sparse(request, [length])
                return
        if (
            inline
            and parts is None
            and length >= FILE_DATA_BYTES_MIN
            and connection.sends_at_once(length)
            and self._page_cache.holds(offset, length)
            and not self._work.lost.look()
        ):
            found = FileData(self._descriptor, offset, length, self._work.lost.look)
            connection.reply_file(request, found)
            return
        inline = inline and not self._work.lost.found
        hold: Chunk | None = None
        if length >= POOLED_READ_BYTES_MIN and (hold := self._read_pool.take(length)):
            data = hold.view[:length]
        else:
            data = memoryview(bytearray(length))
        if inline and self._read_cached(data, offset):
            self._from_cache.add(connection)
            if parts is None:
                connection.reply(request, 0, data, hold)
            else:
                connection.reply_sparse(request, cut(data, parts), hold)
        elif parts is None:
            self._threads.run(request, partial(self._work.read, request, data, hold))
        else:
            work = partial(self._work.read_parts, request, parts, data, hold)
            self._threads.run(request, work)

    def _read_cached(self, data: memoryview, offset: int) -> bool:
        """Try to fill `data` without waiting for the disk. Return whether all of it was read."""
        flags = self._read_flags
        if flags is None and not self._page_cache.holds(offset, len(data)):
            return False
        try:
            if os.preadv(self._descriptor, (data,), offset, flags or 0) == len(data):
                return True  # `_check_cached_reads` checks it before the reply is sent
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP and self._read_flags:
                # This file system lacks RWF_NOWAIT. tmpfs, for example, does not need it.
                self._read_flags = 0
                return self._read_cached(data, offset)
            # For any other error, the worker thread will hit it again and report it.
        # The attempt may have started readahead from the disk. Check for writeback errors now,
        # before another READ finds stale data in the page cache.
        self._work.lost.look()
        return False

    def _start_sync(self) -> None:
        self._syncing, self._sync_waiting = self._sync_waiting, []
        self._threads.sync(self._work.sync, self._on_synced)

    def _on_synced(self, outcome: Outcome) -> None:
        synced, self._syncing = self._syncing, []
        self._reply_all([(request, outcome) for request in synced])
        if self._sync_waiting:
            self._start_sync()

    def _on_zeroing_step(self, request: Request, position: int) -> None:
        """Release the requests that waited only for the part of a zeroing before `position`."""
        self._release(self._range_lock.advance(request, position))

    def _deliver(self, batch: Sequence[tuple[Request, Outcome]]) -> None:
        """Reply to requests that the threads completed, and release those that waited for them."""
        outcomes = []
        released: list[Request] = []
        for request, outcome in batch:
            if request.command in _ZEROING:
                self._work.allocation.forget()
                released += self._range_lock.end(request)
            done = outcome.error or outcome.bug is not None
            if not done and request.flags & NBD_CMD_FLAG_FUA and request.command in _WRITING:
                self._sync_waiting.append(request)
            else:
                outcomes.append((request, outcome))
        self._reply_all(outcomes)
        self._release(released)

    def _release(self, requests: Sequence[Request]) -> None:
        """Execute requests that waited for a zeroing, and start a sync if one is needed."""
        released = list(requests)
        for request in released:
            if request.connection is None and request.command in _ZEROING:
                # This zeroing was cancelled by a disconnect. Release the requests behind it too.
                released += self._range_lock.end(request)
        self._held.difference_update(released)
        wanted = [request for request in released if request.connection is not None]
        connections = {request.connection for request in wanted}
        self._execute(wanted, held=True)
        for connection in connections:
            assert connection is not None
            connection.send_replies()

    def _reply_all(self, outcomes: Sequence[tuple[Request, Outcome]]) -> None:
        """Queue and send the replies for `outcomes`, which may belong to several connections."""
        connections = set()
        for request, outcome in outcomes:
            connection = request.connection
            assert connection is not None
            connections.add(connection)
            if outcome.bug is not None:
                connection.fail(outcome.bug, [request])
            elif outcome.error:
                hold, text, at = outcome.hold, outcome.text, outcome.at
                connection.reply(request, outcome.error, hold=hold, text=text, at=at)
            elif outcome.parts is not None:
                connection.reply_sparse(request, outcome.parts, outcome.hold)
            elif outcome.statuses is not None:
                connection.reply_status(request, outcome.statuses)
            else:
                connection.reply(request, 0, outcome.data, outcome.hold)
        for connection in connections:
            connection.send_replies()


def _fail(connection: Responder | None, request: Request, bug: Exception) -> None:
    """Close the connection whose request hit a server bug."""
    assert connection is not None
    connection.fail(bug, [request] if request.connection is connection else ())


def _write_all(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of `data`, continuing after short writes. Raises OSError."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data = data[written:]
        offset += written
