"""A backend that serves a file or a block device past the page cache.

Every request goes through one `DiskQueue`, so overlapping requests take effect in the order of
their arrival. A WRITE is acknowledged when the disk or its volatile cache has it. Syncs, their
failures and BLOCK_STATUS are as in `FileBackend`.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, cast

from nbdserver.buffers import Chunk
from nbdserver.disk.direct import Buffer, DirectIo, DirectRefused
from nbdserver.disk.queue import IN_PLACE_BYTES_MIN, RUN_BUFFERS_MAX, RUN_BYTES_MAX, DiskQueue, Io
from nbdserver.disk.ring import open_ring
from nbdserver.disk.threads import IoThreads
from nbdserver.file_backend import FileBackend
from nbdserver.files.allocation import cut, zeroes_in
from nbdserver.files.blocking_io import SINGLE_THREADS, FileWork, Outcome
from nbdserver.protocol import (
    NBD_CMD_CACHE,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
)
from nbdserver.requests import Request, Responder

ZEROING_THREADS: Final = 2


class _DirectFile:
    """The `DiskFile` of the queue. After a failed sync, every write and sync fails."""

    def __init__(self, descriptor: int, direct: DirectIo, work: FileWork) -> None:
        self._descriptor = descriptor
        self._direct = direct
        self._work = work

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        (buffer,) = buffers
        if self._direct.read(buffer, offset) < len(buffer):
            raise OSError(errno.EIO, "the file is shorter than when it was opened")

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        self._work.check_no_failed_sync()
        self._direct.write(buffers, offset)

    def sync(self) -> None:
        self._work.check_no_failed_sync()
        os.fdatasync(self._descriptor)

    def begin_write(self, offset: int, length: int) -> bool:
        return not self._work.sync_failed

    def begin_sync(self) -> bool:
        return not self._work.sync_failed

    def end_sync(self, error: OSError | None) -> None:
        """Check nothing: no call but a sync can consume the error of a direct write."""

    def end_reads(self) -> None:
        """Check nothing: a direct write that fails says so itself, and leaves no stale data."""


class DirectFileBackend(FileBackend):
    """A `FileBackend` with direct I/O. Raises DirectRefused if the file does not allow that.

    `fallback` says why io_uring is not used, and is empty if it is.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        path: Path,
        *,
        read_only: bool = False,
        block_bytes: int = 1,
    ) -> None:
        super().__init__(loop, path, read_only=read_only, block_bytes=block_bytes)
        try:
            direct = self._work.direct = DirectIo(self._descriptor, self.size_bytes)
        except DirectRefused:
            super().close()
            raise
        ring, self.fallback = open_ring(self._descriptor, True)
        self._transfer_threads = IoThreads(loop, "nbdserver-direct", SINGLE_THREADS)
        self._zero_threads = IoThreads(loop, "nbdserver-zero", ZEROING_THREADS)
        file = _DirectFile(self._descriptor, direct, self._work)
        self._disk = DiskQueue(
            loop, file, direct.sector_bytes, ring, self._transfer_threads, self._in_turn
        )
        #: The requests that have ended in this turn.
        self._ended: list[tuple[Request, Outcome]] = []

    def close(self) -> None:
        """Wait for the disk and close the file. No connection may still be using the backend."""
        self._disk.close()
        self._transfer_threads.close()
        self._zero_threads.close()
        super().close()

    def submit(self, connection: Responder, requests: Sequence[Request]) -> None:
        """Start the requests of one turn; see `Backend`."""
        index = 0
        while index < len(requests):
            request = requests[index]
            command = request.command
            if command == NBD_CMD_WRITE:
                index = self._start_writes(requests, index)
                continue
            index += 1
            if command == NBD_CMD_READ:
                self._start_read(request)
            elif command == NBD_CMD_FLUSH:
                self._sync_waiting.append(request)
            elif command in (NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES):
                self._start_zeroing(request)
            elif command == NBD_CMD_CACHE:
                connection.reply(request)  # a hint for a cache that is not used
            else:
                self._begin_other(request)
        self._end_turn()
        connection.send_replies()

    def _in_turn(self, deliver: Callable[[], None]) -> None:
        deliver()
        self._end_turn()

    def _end_turn(self) -> None:
        if self._sync_waiting and not self._syncing:
            self._start_sync()
        self._disk.submit()
        if self._ended:
            ended, self._ended = self._ended, []
            self._reply_all(ended)

    def _start_writes(self, requests: Sequence[Request], first: int) -> int:
        """Start a WRITE with the adjacent ones behind it, and return the next request's index."""
        run, offset, length = [requests[first]], requests[first].offset, requests[first].length
        for index in range(first + 1, min(len(requests), first + RUN_BUFFERS_MAX)):
            request = requests[index]
            is_adjacent = request.command == NBD_CMD_WRITE and request.offset == offset + length
            if not is_adjacent or length + request.length > RUN_BYTES_MAX:
                break
            run.append(request)
            length += request.length
        payloads = [cast(Buffer, request.payload) for request in run]
        self._disk.write(offset, length, payloads, self._on_written, run)
        return first + len(run)

    def _on_written(self, io: Io) -> None:
        outcome = self._outcome("write", io)
        for request in cast("list[Request]", io.context):
            self._on_changed(request, outcome)

    def _on_changed(self, request: Request, outcome: Outcome) -> None:
        if request.flags & NBD_CMD_FLAG_FUA and not outcome.error and outcome.bug is None:
            self._sync_waiting.append(request)
        else:
            self._ended.append((request, outcome))

    def _start_read(self, request: Request) -> None:
        length = request.length
        hold = self._read_pool.take(length) if length > IN_PLACE_BYTES_MIN else None
        into = None if hold is None else hold.view[:length]
        self._disk.read(request.offset, length, into, self._on_read, (request, hold))

    def _on_read(self, io: Io) -> None:
        request, hold = cast("tuple[Request, Chunk | None]", io.context)
        outcome = self._outcome("read", io)
        outcome.hold = hold
        if io.error is None:
            assert request.connection is not None
            data = cast(Buffer, io.result)
            holes = zeroes_in(data) if request.connection.tells_holes else None
            if holes is None:
                outcome.data = data
            else:
                outcome.parts = cut(memoryview(data), holes)
        self._ended.append((request, outcome))

    def _start_zeroing(self, request: Request) -> None:
        self._work.allocation.forget()
        self._disk.call(
            request.offset,
            request.length,
            partial(self._zero, request),
            self._on_zeroed,
            request,
            changes=True,
            background=self._zero_threads,
        )

    def _zero(self, request: Request) -> Outcome:
        """Zero a range, in a thread. Stop when the client has gone, because others wait for it."""
        _zeroing, step = self._work.zeroing(request)
        while request.connection is not None and not request.connection.closed:
            if (outcome := step()) is not None:
                return outcome
        return Outcome()

    def _on_zeroed(self, io: Io) -> None:
        self._work.allocation.forget()
        outcome = cast(Outcome, io.result) if io.error is None else self._outcome("zero", io)
        self._on_changed(cast(Request, io.context), outcome)

    def _start_sync(self) -> None:
        self._syncing, self._sync_waiting = self._sync_waiting, []
        self._disk.sync(self._on_sync_ended, None)

    def _on_sync_ended(self, io: Io) -> None:
        self._work.sync_failed |= io.error is not None
        outcome = self._outcome("fdatasync", io)
        synced, self._syncing = self._syncing, []
        self._ended += [(request, outcome) for request in synced]

    def _outcome(self, operation: str, io: Io) -> Outcome:
        if isinstance(io.error, OSError):
            return self._work.failed(operation, io.error)
        return Outcome(bug=io.error)
