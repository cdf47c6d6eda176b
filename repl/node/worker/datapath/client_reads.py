"""Serving the NBD requests that change nothing: reads, block status and hints.

Cached data is served within the turn, and anything else is read by the `DiskQueue`. Blocks that
have a stored digest are compared with it before the reply. A read that meets a mismatch or a bad
sector is repeated after the core has healed it. Any other failed read gets no reply, so that the
client resends it to a node that can read the data. The core makes all replication decisions.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

from nbdserver.buffers import ByteBudget, Chunk, ChunkPool
from nbdserver.disk.queue import IN_PLACE_BYTES_MIN, DiskQueue, Io, may_repeat_blocking
from nbdserver.disk.threads import IoThreads
from nbdserver.files.allocation import zeroes_in
from nbdserver.files.blocking_io import CACHE_BYTES_MAX
from nbdserver.linux.transfers import Buffer
from nbdserver.net.sendfile import FILE_DATA_BYTES_MIN, FileData, PageCache
from nbdserver.protocol import NBD_CMD_CACHE, NBD_CMD_READ, NBD_CMD_TRIM
from nbdserver.requests import Extents, Request, Responder, StatusRequest
from nbdserver.wire.replies import reply_read
from repl.core.model.coverage import Cover
from repl.core.model.read_check import Answer
from repl.core.model.timeouts import PAUSE_S
from repl.core.model.verify_jobs import Fetched
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing, is_bad_sector
from repl.disk.replica.digests import Expected
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.block_status import BlockStatus, allocation_of
from repl.node.worker.datapath.read_checks import ReadChecks

#: Reads of at least this size use a pooled buffer. For smaller ones a new bytearray is cheaper.
POOLED_READ_BYTES_MIN: Final = 64 << 10
#: The total size of the pooled buffers. When they are all in use, reads allocate new ones.
POOLED_READ_BYTES_MAX: Final = 256 << 20
SPARE_READ_BYTES_MAX: Final = 16 << 20

_Holes = list[tuple[int, int]]
#: What goes to the disk with a read. The disk's queue keeps later writes behind it, so the cover
#: stays true for its data.
_Context = tuple[Request, _Holes | None, Chunk | None, Cover | None]


class _Read(NamedTuple):
    """A request with the data for its reply. `hold` is the pooled buffer that has it."""

    request: Request
    data: Buffer
    holes: _Holes | None
    hold: Chunk | None


class ClientReader:
    """An executor of `Outbox.reads`. A disk error is passed to `failed`."""

    def __init__(
        self,
        volume: Volume,
        backing: Backing,
        disk: DiskQueue,
        threads: IoThreads,
        checks: ReadChecks,
        failed: Callable[[str], None],
        run_again: Callable[[Callable[[], None]], None],
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._is_direct = backing.direct is not None
        self._disk = disk
        self._threads = threads
        self._checks = checks
        self._failed = failed
        self.run_turn = run_again
        #: Hole lookup for the loop's thread, which must never wait for the disk.
        self._allocation = allocation_of(backing, backing.next_data_now)
        self._status = BlockStatus(volume, allocation_of(backing, backing.next_data), threads)
        self._page_cache = PageCache(backing.fileno(), volume.size_bytes)
        self._pool = ChunkPool(
            ByteBudget(POOLED_READ_BYTES_MAX), POOLED_READ_BYTES_MAX, SPARE_READ_BYTES_MAX
        )
        #: The reads that the disk has ended in this turn, and that `send_ended` has yet to send.
        self._ended: list[Io] = []
        self._on_ended: Callable[[Io], None] = self._ended.append

    def release_memory(self) -> None:
        """Free the spare buffers."""
        self._pool.release_memory()

    def close(self) -> None:
        """Release the backing. No request may be served afterwards."""
        self._page_cache.close()

    def on_resized(self) -> None:
        """Serve the new space from the page cache too."""
        self._page_cache.close()
        self._page_cache = PageCache(self._backing.fileno(), self._backing.size_bytes)

    def forget_holes(self) -> None:
        """Forget the cached data ranges, because they may contain holes by now."""
        self._allocation.forget()

    def answer(self, request: Request, answered: list[Responder]) -> None:
        """Serve a request, either immediately or in a later turn.

        If the reply is queued immediately, its connection is added to `answered`. The caller must
        then send that connection's replies.
        """
        if request.command == NBD_CMD_READ:
            if self._volume.damaged and self._reads_around_damage(request):
                return
            if self._checks.defers(request):
                return
            if self._is_direct:
                self._read_later(request)
            elif self._checks.distrusts_cache(request):
                self._read_uncached(request, self._on_ended)
            else:
                self._read(request, answered)
        elif isinstance(request, StatusRequest):
            statuses = self._status.answer(request, self._reply_status)
            if statuses is not None:
                connection = request.connection
                assert connection is not None
                connection.reply_status(request, statuses)
                add_once(answered, connection)
        elif request.command == NBD_CMD_TRIM:
            # If the backing cannot free space, treat TRIM as a hint and do nothing. Writing zeroes
            # could outlast the client's timeout, and a client that reconnects and retries would
            # then do so forever.
            connection = request.connection
            assert connection is not None
            connection.reply(request)
            add_once(answered, connection)
        else:
            assert request.command == NBD_CMD_CACHE, request
            self._prefetch(request)

    def _reads_around_damage(self, request: Request) -> bool:
        """Take over a read that meets known damage. The peer supplies the damaged blocks."""
        offset, length = request.offset, request.length

        def on_fetched(fetched: Fetched) -> None:
            # The core is in the middle of a turn, and the disk's queue is not to be used yet.
            self._threads.run(_nothing, done=lambda _r, _e: self.run_turn(lambda: read(fetched)))

        def read(fetched: Fetched) -> None:
            connection = request.connection
            if connection is None:
                return
            if fetched.is_interrupted or not self._volume.serving or self._volume.is_revalidating:
                self._volume.client_read(request)
            elif fetched.lost:
                at = max(offset, min(fetched.lost)[0])
                connection.reply(request, errno.EIO, text="damaged, with no good replica", at=at)
                connection.send_replies()
            elif not self._checks.defers(request):
                patch = partial(self._patch, fetched.patches)
                if self._checks.distrusts_cache(request):
                    self._read_uncached(request, patch)
                else:
                    context = request, None, None, self._checks.cover_of(request)
                    self._disk.read(offset, length, bytearray(length), patch, context)

        return self._volume.verification.fetch_damaged(offset, length, on_fetched)

    def _patch(self, patches: list[tuple[int, bytes]], io: Io) -> None:
        request = cast(_Context, io.context)[0]
        if io.error is None:
            data = bytearray(cast(Buffer, io.result))
            for offset, block in patches:
                start, end = max(offset, request.offset), offset + len(block)
                end = min(end, request.offset + request.length)
                data[start - request.offset : end - request.offset] = block[
                    start - offset : end - offset
                ]
            io.result = data
        self._ended.append(io)

    def _prefetch(self, request: Request) -> None:
        self._threads.run(
            self._backing.prefetch,
            request.offset,
            min(request.length, CACHE_BYTES_MAX),
            done=lambda _result, error: self._read_ahead(request, error),
        )

    def met_old_data(self) -> bool:
        """Return whether the data just read may be stale, and fail the replica if so.

        Call it before sending the replies that `answer` queued. Any process may have read cached
        pages ahead from the disk, which is stale after a writeback error. A file that was truncated
        and has grown again reads as zeroes.
        """
        if self._backing.was_truncated():
            self._failed(f"read: {self._backing.path} was cut short by another program")
            return True
        if not self._backing.lost.look():
            return False
        self._failed("read: something could not be written before")
        return True

    def _read_ahead(self, request: Request, error: Exception | None) -> None:
        if error is None:
            _reply(request)
        elif request.connection is not None:
            failure = error
            self.run_turn(lambda: self._could_not(request, failure))

    def _read(self, request: Request, answered: list[Responder]) -> None:
        connection, length = request.connection, request.length
        assert connection is not None
        if not self._disk.order.is_clear(request.offset, request.offset + length, False):
            self._read_later(request)
            return
        cover = self._checks.cover_of(request)
        holes: _Holes | None = None
        # The lookup needs the file's lock, which a write in flight may hold for long.
        if connection.tells_holes and not self._disk.order.changing:
            holes = self._allocation.holes_now(request.offset, length, self._page_cache.hidden)
            # A hole may itself be damage, unless the extent has never had data.
            if holes is not None and len(holes) == 1 and not (cover and cover.tabled):
                self._checks.count(request, cover.covered if cover else 0)
                connection.reply_sparse(request, [length])
                add_once(answered, connection)
                return
        if (
            holes is None
            and cover is None
            and length >= FILE_DATA_BYTES_MIN
            and connection.sends_at_once(length)
            and self._page_cache.holds(request.offset, length)
            and not self._backing.lost.look()
        ):
            backing = self._backing
            data = FileData(backing.fileno(), request.offset, length, backing.lost.look)
            self._checks.count(request)
            connection.reply_file(request, data)
            add_once(answered, connection)
            return
        hold: Chunk | None = None
        buffer: bytearray | memoryview
        if length >= POOLED_READ_BYTES_MIN and (hold := self._pool.take(length)) is not None:
            buffer = hold.view[:length]
        else:
            buffer = bytearray(length)
        try:
            cached = self._backing.preadv_cached(buffer, request.offset)
        except OSError as error:
            _release(hold)
            self._could_not(request, error)
            return
        if cached:
            self._check(_Read(request, buffer, holes, hold), cover, answered)
            return
        context = request, holes, hold, cover
        self._disk.read(request.offset, length, buffer, self._on_ended, context)

    def _check(self, read: _Read, cover: Cover | None, answered: list[Responder]) -> None:
        """Queue the reply to a read, unless it must wait for its digests or for a heal."""
        if cover is None:
            self._checks.count(read.request)
            self._queue_reply(read, Answer.SERVE, answered)
        elif (expected := self._checks.expected_now(cover)) is not None:
            self._queue_reply(read, self._checks.judge(read.request, read.data, expected), answered)
        else:
            self._checks.load(cover, partial(self._on_digests_loaded, read))

    def _on_digests_loaded(self, read: _Read, expected: Expected) -> None:
        request = read.request

        def send() -> None:
            answered: list[Responder] = []
            if not self._volume.serving:
                _release(read.hold)
                self._volume.client_read(request)
            elif self.met_old_data():
                _release(read.hold)
                self._volume.forget(request)
            else:
                self._queue_reply(read, self._checks.judge(request, read.data, expected), answered)
            for connection in answered:
                connection.send_replies()

        if request.connection is None or self._decided_again(request):
            _release(read.hold)
        else:
            self.run_turn(send)

    def _queue_reply(self, read: _Read, answer: Answer, answered: list[Responder]) -> None:
        request, data, holes, hold = read
        connection = request.connection
        assert connection is not None
        if answer is Answer.WAIT:
            _release(hold)
            return
        if answer is Answer.FAIL:
            _release(hold)
            connection.reply(request, errno.EIO, text="damaged, and no peer can heal it now")
        else:
            if self._is_direct and connection.tells_holes:
                # Asking the file system for holes could make the loop wait for the disk.
                holes = zeroes_in(data)
            reply_read(request, data, holes, hold)
        add_once(answered, connection)

    def _read_later(self, request: Request) -> None:
        length = request.length
        hold = self._pool.take(length) if length > IN_PLACE_BYTES_MIN else None
        into = None if hold is None else hold.view[:length]
        context = request, None, hold, self._checks.cover_of(request)
        self._disk.read(request.offset, length, into, self._on_ended, context)

    def _read_uncached(self, request: Request, done: Callable[[Io], None]) -> None:
        span = request.offset, request.length
        context = request, None, None, self._checks.cover_of(request)
        work = partial(self._checks.read_uncached, *span)
        self._disk.call(*span, work, done, context, changes=False)

    def send_ended(self, paused: bool) -> None:
        """Send the data of the reads that the disk has ended. Call it inside their turn.

        `paused` says that a process pause preceded this turn. Another node may be primary by
        now, so the core then decides on the requests again.
        """
        if not self._ended:
            return
        ended = self._ended.copy()
        self._ended.clear()
        volume = self._volume
        paused = paused or volume.is_revalidating or volume_now_s() - volume.now > PAUSE_S
        answered: list[Responder] = []
        for io in ended:
            request, holes, hold, cover = cast(_Context, io.context)
            connection = request.connection
            if connection is None:
                _release(hold)
            elif io.error is not None:
                _release(hold)
                self._could_not(request, io.error)
            elif paused or not volume.serving:
                _release(hold)
                volume.client_read(request)
            else:
                read = _Read(request, cast(Buffer, io.result), holes, hold)
                self._check(read, cover, answered)
        for connection in answered:
            connection.send_replies()

    def _reply_status(self, request: StatusRequest, statuses: dict[int, Extents]) -> None:
        connection = request.connection
        if connection is not None and not self._decided_again(request):
            connection.reply_status(request, statuses)
            connection.send_replies()

    def _decided_again(self, request: Request) -> bool:
        """Resubmit the request to the core after a process pause; return whether it did so.

        If the process was paused while a thread worked on the request, another node may be primary
        by now, and the result may be stale.
        """
        if not self._volume.is_revalidating and volume_now_s() - self._volume.now <= PAUSE_S:
            return False
        self.run_turn(lambda: self._volume.client_read(request))
        return True

    def on_failed_elsewhere(self, request: Request, error: int) -> bool:
        """Take a read that the lane's ring has failed. Return False if it must be repeated."""
        if may_repeat_blocking(error):
            return False
        try:
            self._backing.end_reads()
            failure = OSError(error, os.strerror(error))
        except OSError as data_gone:
            failure = data_gone
        self.run_turn(lambda: self._could_not(request, failure))
        return True

    def _could_not(self, request: Request, error: Exception) -> None:
        is_mendable = request.command == NBD_CMD_READ and is_bad_sector(error)
        if not (is_mendable and self._volume.mend_read(request, request.offset, request.length)):
            self._failed(f"read: {error}")
            self._volume.forget(request)


def add_once(connections: list[Responder], connection: Responder) -> None:
    """Add a connection unless it is there. For so few, a list costs a fraction of a set."""
    for each in connections:
        if each is connection:
            return
    connections.append(connection)


def _nothing() -> None:
    """Do nothing, in a thread."""


def _release(hold: Chunk | None) -> None:
    if hold is not None:
        hold.release()


def _reply(request: Request) -> None:
    connection = request.connection
    if connection is not None:
        connection.reply(request)
        connection.send_replies()
