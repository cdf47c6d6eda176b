"""The reads, writes and syncs of one file, carried out while the event loop goes on.

`DiskQueue` behaves as if its operations ran in the order in which they were queued (`Order`). Each
takes one of two ways:

- Whole sectors go through the ring, with one system call for all operations of a turn.
- Everything else is a blocking call of the `DiskFile` in a thread: a partial sector, a zeroing, a
  transfer that the ring ended short or refused, and all operations if there is no ring.

Use it only on the event loop thread.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import struct
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Final, Protocol

from nbdserver.disk.order import Claim, Order
from nbdserver.disk.ring import DEPTH, READ, SYNC, WRITE, WRITE_VECTOR, Ring, address_of
from nbdserver.disk.staging import SLOT_BYTES_MAX, Slot, Staging
from nbdserver.disk.threads import IoThreads
from nbdserver.linux import calls
from nbdserver.linux.shortage import is_shortage
from nbdserver.linux.transfers import Buffer

#: The limits for adjacent writes that are queued as one.
RUN_BYTES_MAX: Final = SLOT_BYTES_MAX
RUN_BUFFERS_MAX: Final = 256
#: A smaller buffer is copied without a look at its address.
IN_PLACE_BYTES_MIN: Final = 32 << 10
#: A longer write enters the page cache in pieces. Linux sizes a folio by the write that creates
#: it, and on ext4 each later small write there walks all of the folio's blocks.
CACHED_PIECE_BYTES: Final = 256 << 10
#: How long to wait when the kernel has no memory for a submission, and between two polls.
RETRY_S: Final = 0.01

_CALL: Final = -1
_IOVEC_BYTES: Final = 16
_VECTOR_BYTES: Final = RUN_BYTES_MAX // IN_PLACE_BYTES_MIN * _IOVEC_BYTES
_pack_iovec: Final = struct.Struct("=QQ").pack_into
#: The ring did not carry the operation out, but a blocking call may.
_NOT_BEGUN: Final = frozenset(
    (errno.EAGAIN, errno.EINTR, errno.ECANCELED, errno.EOPNOTSUPP, errno.EINVAL)
)


def may_repeat_blocking(error: int | None) -> bool:
    """Return whether a blocking call must repeat a read or a write that a ring has failed."""
    return error in _NOT_BEGUN or is_shortage(OSError(error, ""))


def may_repeat_sync(error: int | None) -> bool:
    """Like `may_repeat_blocking`, for a sync. After a shortage, its pages may be gone."""
    return error in _NOT_BEGUN


class Withdrawn(Exception):
    """The operation was taken out of the queue before it began."""


class DiskFile(Protocol):
    """A file as the queue uses it. The first three methods block. Errors are OSErrors."""

    def preadv(self, buffers: Sequence[bytearray | memoryview], offset: int) -> None:
        """Fill the buffers."""

    def pwritev(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Write the buffers completely."""

    def sync(self) -> None:
        """Make all completed writes durable."""

    def begin_write(self, offset: int, length: int) -> bool:
        """Return whether the ring may do this write. If not, `pwritev` is called."""

    def begin_sync(self) -> bool:
        """Return whether the ring may do a sync. If not, `sync` is called."""

    def end_sync(self, error: OSError | None) -> None:
        """Judge a sync that the ring has done, and raise if it does not count."""

    def end_reads(self) -> None:
        """Raise if the data that was just read must not be used. Any thread may call it."""


class WriteMerger:
    """The range of adjacent writes that are carried out as one. One merger serves run after run."""

    def __init__(self) -> None:
        self.length = 0
        self._end = 0
        self._count = 0

    def begin(self, offset: int, length: int) -> None:
        """Begin a run with this write."""
        self.length = length
        self._end = offset + length
        self._count = 1

    def takes(self, offset: int, length: int) -> bool:
        """Add a write if it continues the run and the run has room. Return whether it did."""
        if offset != self._end or self._count == RUN_BUFFERS_MAX:
            return False
        if self.length + length > RUN_BYTES_MAX:
            return False
        self.length += length
        self._end += length
        self._count += 1
        return True


class Io(Claim):
    """One operation. When it has ended, `done` gets it with `error` or `result` set.

    The result of a read is its data. `context` belongs to the caller.
    """

    def __init__(
        self,
        kind: int,
        offset: int,
        length: int,
        sector_bytes: int,
        done: Callable[[Io], None],
        context: object,
    ) -> None:
        # The claim covers whole sectors, because changing a part of one rewrites all of it.
        end = offset + length
        writes = kind == WRITE
        super().__init__(offset - offset % sector_bytes, end + -end % sector_bytes, writes, writes)
        self.kind = kind
        self.offset = offset
        self.length = length
        self.done = done
        self.context = context
        self.ended = False
        self.error: Exception | None = None
        self.result: object = None
        #: What a write takes its data from, or the one buffer that a read fills.
        self.buffers: list[Buffer] | None = None
        self.blocking: Callable[[], None] | None = None
        self.slot: Slot | None = None
        #: The bytes that earlier steps have moved, and those of the step in the ring.
        self.moved_bytes = 0
        self.step_bytes = 0
        #: The entries of the ring that this step still has, and the result of the others.
        self.entries = 0
        self.step_result = 0


class DiskQueue:
    """The queue of one file. It owns `ring`.

    `sector_bytes` is 1 unless the file is in direct mode. Each batch of completions is delivered
    inside one call of `in_turn`, which must call its argument and then `submit`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        file: DiskFile,
        sector_bytes: int,
        ring: Ring | None,
        threads: IoThreads,
        in_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._loop = loop
        self._file = file
        self._sector_bytes = sector_bytes
        self._ring = ring
        self._threads = threads
        self.in_turn = in_turn
        self.order = Order()
        self._staging = None if ring is None else Staging()
        #: The operations that wait for `submit`, a tag or a slot, oldest first.
        self._ready: deque[Io] = deque()
        #: The operations in the ring, by tag.
        self._running: list[Io | None] = [None] * DEPTH
        self._free_tags = list(range(DEPTH))
        #: One array of `struct iovec` for each tag.
        self._vectors = bytearray(0 if ring is None else DEPTH * _VECTOR_BYTES)
        self._vectors_address = 0 if ring is None else address_of(self._vectors)
        self._unsubmitted = False
        self._retry: asyncio.TimerHandle | None = None
        self._closed = False
        #: The number of operations whose `done` has not been called.
        self.pending = 0
        #: The number of operations that have ended.
        self.ended = 0
        #: Set if something else does I/O on the file too. It is called with (start, end, changes)
        #: before an operation is queued, and must `adopt` its writes that come first.
        self.make_way: Callable[[int, int, bool], None] | None = None
        #: Returns a key, and whether it changes the file, for each operation of that other user.
        self.running_elsewhere: Callable[[], Sequence[tuple[Hashable, bool]]] = tuple
        if ring is not None:
            loop.add_reader(ring.fileno(), self._on_readable)

    @property
    def ring(self) -> Ring | None:
        """The ring, for queries."""
        return self._ring

    @property
    def engine(self) -> str:
        """The name of what carries out the transfers."""
        return "threads" if self._ring is None else self._ring.name

    def release_memory(self) -> None:
        """Free the staging buffers, if no operation uses them."""
        if self._staging is not None:
            self._staging.release_memory()

    # Operations. Buffers must stay unchanged and alive until `done` is called.

    def read(
        self,
        offset: int,
        length: int,
        into: bytearray | memoryview | None,
        done: Callable[[Io], None],
        context: object,
        holds_sync: bool = False,
    ) -> Io:
        """Queue a read, into a new buffer if `into` is None."""
        io = Io(READ, offset, length, self._sector_bytes, done, context)
        io.holds_sync = holds_sync
        if into is None and length > IN_PLACE_BYTES_MIN:
            into = bytearray(length)
        if into is not None:
            io.buffers = [into]
        self._add(io)
        return io

    def write(
        self,
        offset: int,
        length: int,
        buffers: list[Buffer],
        done: Callable[[Io], None],
        context: object,
    ) -> Io:
        """Queue a write of one buffer, or of several with at most `RUN_BYTES_MAX` in all."""
        assert length <= RUN_BYTES_MAX or len(buffers) == 1
        io = Io(WRITE, offset, length, self._sector_bytes, done, context)
        io.buffers = buffers
        self._add(io)
        return io

    def call(
        self,
        offset: int,
        length: int,
        work: Callable[[], object],
        done: Callable[[Io], None],
        context: object,
        *,
        changes: bool,
        background: IoThreads | None = None,
        holds_sync: bool = False,
    ) -> Io:
        """Queue blocking work that reads or changes this range. Its value becomes the result.

        With `background`, it runs in that pool, and syncs do not wait for it. With `holds_sync`,
        they wait even if it changes nothing.
        """
        io = Io(_CALL, offset, length, self._sector_bytes, done, context)
        io.changes = changes
        io.holds_sync = holds_sync or (changes and background is None)
        io.blocking = partial(self._run, background or self._threads, io, work)
        self._add(io)
        return io

    def change_in_steps(
        self,
        offset: int,
        length: int,
        step: Callable[[], int | None],
        done: Callable[[Io], None],
        context: object,
        background: IoThreads,
    ) -> Io:
        """Queue a long change that takes turns with the others in its pool. No sync waits for it.

        `step` returns the offset up to which the range is finished, or None after the last step.
        Operations on the finished part need not wait for the rest.
        """
        io = Io(_CALL, offset, length, self._sector_bytes, done, context)
        io.changes = True
        io.blocking = partial(self._run_step, background, io, step)
        self._add(io)
        return io

    def withdraw(self, is_unwanted: Callable[[Io], bool]) -> None:
        """End the unwanted operations that wait for others, with `Withdrawn` as their error."""
        claims = self.order.claims()
        dropped = [io for io in claims if isinstance(io, Io) and io.waits and is_unwanted(io)]
        self.pending -= len(dropped)
        self._begin_all(self.order.withdraw(dropped))
        for io in dropped:
            io.buffers = io.blocking = None
            io.ended, io.error = True, Withdrawn()
            io.done(io)

    def sync(self, done: Callable[[Io], None], context: object) -> None:
        """Queue a sync. It begins when the changes queued before it have been reported."""
        io = Io(SYNC, 0, 0, 1, done, context)
        self.pending += 1
        if self.order.add_sync(io):
            self._begin(io)

    def adopt(
        self,
        offset: int,
        length: int,
        buffer: Buffer,
        done: Callable[[Io], None],
        context: object,
    ) -> Io:
        """Queue a write that another ring has begun. Its result must go to `end_adopted`."""
        io = Io(WRITE, offset, length, self._sector_bytes, done, context)
        io.buffers = [buffer]
        return self._adopt(io)

    def adopt_call(
        self,
        offset: int,
        length: int,
        work: Callable[[], object],
        done: Callable[[Io], None],
        context: object,
    ) -> Io:
        """Like `adopt`, for another change. Unless the ring completes it, a thread calls `work`."""
        io = Io(_CALL, offset, length, self._sector_bytes, done, context)
        io.changes = True
        io.holds_sync = True
        io.blocking = partial(self._run, self._threads, io, work)
        return self._adopt(io)

    def _adopt(self, io: Io) -> Io:
        io.step_bytes = io.length
        self.pending += 1
        has_begun = self.order.add(io)
        assert has_begun, "a write has overtaken an operation that it overlaps"
        return io

    def end_adopted(self, results: list[tuple[Io, int]]) -> None:
        """Take the other ring's byte counts or negative errnos, and judge them like this one's."""

        def deliver() -> None:
            for io, result in results:
                if io.kind == _CALL and result != io.length:
                    self._begin(io)
                elif self._end_step(io, result):
                    io.blocking = None
                    self._end(io)

        self.in_turn(deliver)

    def submit(self) -> None:
        """Hand the queued operations to the kernel. Call it at the end of each turn."""
        ring, ready = self._ring, self._ready
        if ring is None or self._closed:
            return
        while ready and self._free_tags and self._push(ring, ready[0]):
            ready.popleft()
            self._unsubmitted = True
        if self._unsubmitted:
            self._unsubmitted = not ring.submit()
            if self._unsubmitted and self._retry is None:
                self._retry = self._loop.call_later(RETRY_S, self._submit_again)

    def sources(self) -> dict[int, Callable[[], bool]]:
        """Return the ring's descriptor and its turn, for a caller that polls beside the loop."""
        return {} if self._ring is None else {self._ring.fileno(): self._on_readable}

    def running(self) -> dict[Hashable, str]:
        """Return the operations that wait for nothing but the disk, syncs excepted, in words."""
        own = [(claim, claim.changes) for claim in self.order.claims() if not claim.waits]
        operations = [*own, *self.running_elsewhere()]
        return {key: "a write" if changes else "a read" for key, changes in operations}

    @property
    def is_busy(self) -> bool:
        """Whether an operation on the file has not ended, here or elsewhere."""
        return bool(self.pending or self.running_elsewhere())

    def close(self) -> None:
        """Wait until the kernel is done with all buffers, and close the ring.

        Nothing begins or is reported afterwards. The caller then closes the thread pools.
        """
        ring, was_closed, self._closed = self._ring, self._closed, True
        if ring is None or was_closed:
            return
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(ring.fileno())
        while len(self._free_tags) < DEPTH:
            if self._poll():
                self._free_tags += [tag for tag, _result in ring.reap()]
        ring.close()

    # Beginning.

    def _add(self, io: Io) -> None:
        if self.make_way is not None:
            self.make_way(io.start, io.end, io.changes)
        self.pending += 1
        if self.order.add(io):
            self._begin(io)

    def _begin_all(self, released: list[Claim]) -> None:
        for claim in released:
            assert isinstance(claim, Io)
            self._begin(claim)

    def _begin(self, io: Io) -> None:
        if io.blocking is not None:
            blocking, io.blocking = io.blocking, None
            blocking()
        elif self._ring is not None and self._suits_ring(io):
            self._ready.append(io)
        else:
            self._begin_blocking(io)

    def _suits_ring(self, io: Io) -> bool:
        if io.kind == SYNC:
            return self._file.begin_sync()
        if io.end - io.start != io.length:
            return False
        return io.kind == READ or self._file.begin_write(io.offset, io.length)

    def _begin_blocking(self, io: Io) -> None:
        """Carry out the whole operation in a thread. Repeating a part of it is harmless."""
        if io.kind == SYNC:
            self._run(self._threads, io, self._file.sync)
        elif io.kind == WRITE:
            assert io.buffers is not None
            self._run(self._threads, io, partial(self._file.pwritev, io.buffers, io.offset))
        else:
            self._run(self._threads, io, partial(self._read_blocking, io))

    def _read_blocking(self, io: Io) -> Buffer:
        buffer = bytearray(io.length) if io.buffers is None else io.buffers[0]
        assert not isinstance(buffer, bytes)
        self._file.preadv([buffer], io.offset)
        self._file.end_reads()
        return buffer

    def _run(self, threads: IoThreads, io: Io, work: Callable[[], object]) -> None:
        threads.run(work, done=partial(self._on_thread_done, io))

    def _run_step(self, threads: IoThreads, io: Io, step: Callable[[], int | None]) -> None:
        threads.run(step, done=partial(self._on_step_done, threads, io, step))

    def _push(self, ring: Ring, io: Io) -> bool:
        """Put the next step of an operation into the ring. Return False if no slot is free."""
        length = io.length - io.moved_bytes
        if io.kind == SYNC:
            ring.push(SYNC, 0, 0, 0, self._take_tag(io))
        elif length < IN_PLACE_BYTES_MIN or not self._push_in_place(ring, io):
            length = min(length, SLOT_BYTES_MAX)
            assert self._staging is not None
            slot = io.slot = self._staging.take(length)
            if slot is None:
                return False
            if io.kind == WRITE:
                _copy_in(io, slot.view, length)
            ring.push(io.kind, io.offset + io.moved_bytes, slot.address, length, self._take_tag(io))
        io.step_bytes, io.step_result = length, 0
        return True

    def _take_tag(self, io: Io) -> int:
        tag = self._free_tags.pop()
        self._running[tag] = io
        io.entries += 1
        return tag

    def _push_in_place(self, ring: Ring, io: Io) -> bool:
        """Put an operation into the ring with its own buffers, if all are large and aligned."""
        if io.moved_bytes or io.buffers is None:
            return False
        is_cached_write = io.kind == WRITE and self._sector_bytes == 1
        spans: list[tuple[int, int]] = []
        pieces: list[tuple[int, int]] = []
        for buffer in io.buffers:
            view, length = memoryview(buffer), len(buffer)
            if length < IN_PLACE_BYTES_MIN or view.readonly:
                return False
            address = address_of(view)
            if address % self._sector_bytes or length % self._sector_bytes:
                return False
            spans.append((address, length))
            for start in range(0, length if is_cached_write else 0, CACHED_PIECE_BYTES):
                pieces.append((address + start, min(CACHED_PIECE_BYTES, length - start)))
        assert sum([length for _address, length in spans]) == io.length
        if (
            is_cached_write
            and io.length > CACHED_PIECE_BYTES
            and len(pieces) <= len(self._free_tags)
        ):
            offset = io.offset
            for address, length in pieces:
                ring.push(WRITE, offset, address, length, self._take_tag(io))
                offset += length
        elif len(spans) == 1:
            ring.push(io.kind, io.offset, spans[0][0], io.length, self._take_tag(io))
        else:
            tag = self._take_tag(io)
            first = position = tag * _VECTOR_BYTES
            for address, length in spans:
                _pack_iovec(self._vectors, position, address, length)
                position += _IOVEC_BYTES
            ring.push(WRITE_VECTOR, io.offset, self._vectors_address + first, len(spans), tag)
        return True

    def _submit_again(self) -> None:
        self._retry = None
        self.submit()

    def _poll(self) -> bool:
        """Wait a moment, and return whether the ring has a result."""
        if self._ring is None:
            time.sleep(RETRY_S)
            return False
        self._unsubmitted = self._unsubmitted and not self._ring.submit()
        poll = select.poll()
        poll.register(self._ring.fileno(), select.POLLIN)
        return bool(poll.poll(RETRY_S * 1000))

    # Ending.

    def _on_readable(self) -> bool:
        if not self._closed:
            self.in_turn(self._reap)
        return not self._closed

    def _reap(self) -> None:
        assert self._ring is not None
        ended: list[Io] = []
        has_reads = False
        for tag, result in self._ring.reap():
            io = self._running[tag]
            assert io is not None
            self._running[tag] = None
            self._free_tags.append(tag)
            io.entries -= 1
            if io.step_result >= 0:  # the first error stands
                io.step_result = result if result < 0 else io.step_result + result
            if not io.entries and self._end_step(io, io.step_result):
                ended.append(io)
                has_reads = has_reads or io.kind == READ
        if has_reads:
            self._judge_reads(ended)
        for io in ended:
            self._end(io)

    def _end_step(self, io: Io, result: int) -> bool:
        """Take the ring's result. Return True if the operation has ended, else continue it."""
        slot, io.slot = io.slot, None
        complete = result == io.step_bytes
        if complete and io.kind == READ:
            _copy_out(io, slot)
        if slot is not None:
            slot.release()
        error: OSError | None = None
        if complete:
            io.moved_bytes += result
            if io.moved_bytes < io.length:
                self._ready.appendleft(io)
                return False
        elif result >= 0 or (may_repeat_sync if io.kind == SYNC else may_repeat_blocking)(-result):
            self._begin_blocking(io)
            return False
        else:
            io.error = error = OSError(-result, os.strerror(-result))
        if io.kind == SYNC:
            try:
                self._file.end_sync(error)
            except OSError as failure:
                io.error = failure
        return True

    def _judge_reads(self, ended: list[Io]) -> None:
        try:
            self._file.end_reads()
        except OSError as error:
            for io in ended:
                if io.kind == READ:
                    io.error = error

    def _on_thread_done(self, io: Io, result: object, error: Exception | None) -> None:
        if not self._closed:
            io.result, io.error = result, error
            self.in_turn(partial(self._end, io))

    def _on_step_done(
        self,
        threads: IoThreads,
        io: Io,
        step: Callable[[], int | None],
        position: int | None,
        error: Exception | None,
    ) -> None:
        if position is None or self._closed:
            self._on_thread_done(io, None, error)
            return
        self._run_step(threads, io, step)
        released = self.order.advance(io, position - position % self._sector_bytes)
        self.in_turn(partial(self._begin_all, released))

    def _end(self, io: Io) -> None:
        io.ended = True
        io.buffers = None
        self.pending -= 1
        self.ended += 1
        released = None if io.kind == SYNC else self.order.remove(io)
        io.done(io)
        if released is not None:
            self._begin_all(released)


def _copy_in(io: Io, view: memoryview, length: int) -> None:
    """Copy the data of a write's next step into a slot."""
    assert io.buffers is not None
    if length < io.length:
        view[:length] = memoryview(io.buffers[0])[io.moved_bytes : io.moved_bytes + length]
        return
    position = 0
    for buffer in io.buffers:
        position = calls.copy_into(position, view, buffer)
    assert position == length


def _copy_out(io: Io, slot: Slot | None) -> None:
    """Set a read's result, and copy the data of its last step there if it went into a slot."""
    if io.buffers is None:
        assert slot is not None
        io.result = calls.first_bytes(io.length, slot.view)
        return
    io.result = io.buffers[0]
    if slot is not None:
        target = memoryview(io.buffers[0])[io.moved_bytes : io.moved_bytes + io.step_bytes]
        target[:] = slot.view[: io.step_bytes]
