"""Applying a peer's frames to the backing: writes, zeroing and digest comparisons.

The frames go to the `DiskQueue` in their order, which keeps that order where they overlap. They
complete in any order, but the core hears of a frame only after all earlier ones. So a cumulative
acknowledgement never covers a frame that is still in flight. If a frame fails or finds no free
space, no further frame is started or reported. The lane's frames have their places in that order
too, without being in the queue. The core makes all replication decisions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cache, partial
from hashlib import blake2b
from itertools import islice
from typing import Final, NamedTuple, Protocol, cast

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.queue import DiskQueue, Io, WriteMerger
from nbdserver.linux.transfers import Buffer
from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import Cover, Coverage
from repl.core.model.differences import Span
from repl.core.model.outbox import ApplyJob
from repl.core.model.record import Bitmaps
from repl.core.wire import DIGEST_BYTES, FLAG_PUNCH, Type
from repl.disk.replica.backing import Backing, is_bad_sector, is_no_space
from repl.disk.replica.digests import Expected
from repl.node.worker.datapath.client_writes import describe_no_space

#: The limits on what is started and not yet reported. The end of a connection waits for that much.
#: A zeroing counts with its length, so a long one runs alone.
STARTED_MAX = 128
STARTED_BYTES_MAX = 16 << 20
#: With more than this waiting behind those, the caller must stop receiving.
WAITING_MAX = 4096
WAITING_BYTES_MAX = 16 << 20

_WRITE: Final = Type.WRITE
_RESYNC_WRITE: Final = Type.RESYNC_WRITE
_DIGEST: Final = Type.DIGEST


class ApplierCore(Protocol):
    """The part of `Volume` that `Applier` uses."""

    @property
    def maps(self) -> Bitmaps: ...
    @property
    def coverage(self) -> Coverage: ...
    def may_rewrite(self, offset: int, length: int) -> bool: ...
    def on_rewritten(self, peer: str, offset: int, length: int) -> None: ...
    def note(self, level: str, text: str) -> None: ...
    def applied(self, peer: str, seq: int) -> None: ...
    def compared(
        self, peer: str, seq: int, offset: int, length: int, different: bytes, damaged: list[Span]
    ) -> None: ...
    def no_space(self, reason: str) -> None: ...
    def space_back(self) -> None: ...


class _Checked(NamedTuple):
    """The content of a range, and its blocks that contradict their stored digests."""

    data: bytearray
    damaged: list[Span]


class LaneFrames(Protocol):
    """The frames that the lane has sent to the disk, and has yet to count as applied."""

    def frames(self) -> tuple[str, int, int]:
        """Return their sender, and the numbers of the first and the last. Both are 0 for none."""

    def recall(self) -> None:
        """Give all of them to `Applier.adopt`."""


class _NoLaneFrames:
    """The `LaneFrames` of a volume without a lane."""

    def frames(self) -> tuple[str, int, int]:
        return "", 0, 0

    def recall(self) -> None:
        """There is nothing to recall."""


class Applier:
    """An executor of `ApplyJob`s. A disk error is passed to `failed` and discards all jobs.

    `cached` is None in direct mode.
    """

    def __init__(
        self,
        volume: ApplierCore,
        backing: Backing,
        disk: DiskQueue,
        cached: CachedWrites | None,
        failed: Callable[[str], None],
        expected: Callable[[Cover], Expected],
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._disk = disk
        self._cached = cached
        self._failed = failed
        self._expected = expected
        self._merger = WriteMerger()
        self._waiting: deque[ApplyJob] = deque()
        self._waiting_bytes = 0
        #: The operations that are started and not reported, in the order of their frames. The
        #: context of each is the list of its jobs.
        self._started: deque[Io] = deque()
        self._started_bytes = 0
        #: The number of operations in flight whose connection has ended. Their context is None.
        self.orphans = 0
        #: How many jobs at the front of `_waiting` the requested sync must cover.
        self._before_sync = 0
        #: The last frame of the lane that the requested sync must cover, or 0.
        self._lane_seq_before_sync = 0
        #: The (offset, length) of the frame that found no free space. `probe` retries it.
        self._wanted: tuple[int, int] | None = None
        self._probing = False
        self._logged_unreadable = False
        #: The blocks that a comparison could not read, or None if there were none. Writes to them
        #: are read back at the next sync.
        self._unreadable: Bitmap | None = None
        self.lane: LaneFrames = _NoLaneFrames()

    @property
    def busy(self) -> bool:
        """Whether frames are not reported yet. If so, their payloads are still needed."""
        return bool(self._waiting or self._started)

    @property
    def is_full(self) -> bool:
        """Whether so much waits for the disk that no more frames should be received."""
        if not self._waiting:
            return False
        return self._waiting_bytes > WAITING_BYTES_MAX or len(self._waiting) > WAITING_MAX

    @property
    def sync_waits(self) -> bool:
        """Whether the requested sync must not be queued yet, because an earlier frame is not."""
        if self._lane_seq_before_sync:
            _sender, first_seq, _last_seq = self.lane.frames()
            if 0 < first_seq <= self._lane_seq_before_sync:
                return True
            self._lane_seq_before_sync = 0
        return self._before_sync > 0

    @property
    def awaited_lane_seq(self) -> int:
        """The frame of the lane after which a report or the requested sync may follow, or 0."""
        awaited = [self._lane_seq_before_sync] if self._lane_seq_before_sync else []
        if self._started and self._follows_lane(self._started[0]):
            awaited.append(_jobs_of(self._started[0])[0].seq - 1)
        return min(awaited, default=0)

    @property
    def has_report(self) -> bool:
        """Whether `report_ended` has anything to do."""
        if not self._started or not self._started[0].ended:
            return False
        return not self._follows_lane(self._started[0])

    def _follows_lane(self, io: Io) -> bool:
        """Return whether the lane has a frame that precedes those of an operation."""
        sender, first_seq, _last_seq = self.lane.frames()
        job = _jobs_of(io)[0]
        return sender == job.peer and 0 < first_seq < job.seq

    @property
    def starved(self) -> bool:
        """Whether the last frame found no free space."""
        return self._wanted is not None

    @property
    def has_waiting(self) -> bool:
        """Whether a job has yet to reach the disk's queue."""
        return bool(self._waiting)

    @property
    def has_unreadable_blocks(self) -> bool:
        """Whether a write may have to be read back."""
        return self._unreadable is not None and self._unreadable.count > 0

    def adopt(self, job: ApplyJob) -> Io:
        """Take over a frame that the lane has sent to the disk."""
        assert not any(_precedes(each, job) for each in islice(self._waiting, 1)), (
            "a frame has overtaken an earlier one"
        )
        if job.kind is _WRITE:
            payload = cast(Buffer, job.payload)
            io = self._disk.adopt(job.offset, job.length, payload, self._on_ended, [job])
        else:
            work = partial(self._backing.punch, job.offset, job.length)
            io = self._disk.adopt_call(job.offset, job.length, work, self._on_ended, [job])
        position = len(self._started)
        while position and not _precedes(_jobs_of(self._started[position - 1])[0], job):
            position -= 1
        self._started.insert(position, io)
        self._started_bytes += io.length
        return io

    def apply(self, jobs: list[ApplyJob]) -> None:
        """Apply a turn's jobs in order, after those that are already queued."""
        for job in jobs:
            self._waiting.append(job)
            self._waiting_bytes += _payload_bytes(job)
        self._start_waiting()

    def sync_asked(self) -> None:
        """Record that the core has requested a sync, which must cover all jobs queued so far.

        The sync does not wait for later jobs, because under load the queue is never empty.
        """
        self._before_sync = len(self._waiting)
        _sender, _first_seq, self._lane_seq_before_sync = self.lane.frames()

    def discard(self, peer: str) -> None:
        """Drop the jobs of a peer whose connection has ended. Those in flight become orphans."""
        self.lane.recall()
        jobs = list(self._waiting)
        self._waiting.clear()
        self._before_sync = sum(job.peer != peer for job in jobs[: self._before_sync])
        for job in jobs:
            if job.peer == peer:
                self._waiting_bytes -= _payload_bytes(job)
            else:
                self._waiting.append(job)
        started = list(self._started)
        self._started.clear()
        for io in started:
            if _jobs_of(io)[0].peer == peer:
                self._orphan(io)
            else:
                self._started.append(io)
        self._logged_unreadable = False

    def probe(self) -> None:
        """Try to allocate the range that found no free space, and notify the core on success."""
        assert self._wanted is not None
        if not self._probing:
            self._probing = True
            offset, length = self._wanted
            work = partial(self._backing.probe_space, offset, length)
            self._disk.call(offset, length, work, self._on_probed, None, changes=False)

    def _on_probed(self, io: Io) -> None:
        self._probing = False
        if io.error is not None:
            if is_no_space(io.error):
                return
            self._failed(f"write: {io.error}")
        self._wanted = None
        self._volume.space_back()

    # Starting.

    def _start_waiting(self) -> None:
        while self._waiting and len(self._started) < STARTED_MAX:
            if self._started_bytes >= STARTED_BYTES_MAX:
                return
            job = self._next()
            kind, offset, length = job.kind, job.offset, job.length
            if kind is _WRITE or kind is _RESYNC_WRITE:
                self._start_writes(job)
            elif kind is _DIGEST:
                self._note(self._start_comparison(job))
            else:
                zero = self._backing.punch if job.flags & FLAG_PUNCH else self._backing.zero
                work = partial(zero, offset, length)
                self._note(
                    self._disk.call(offset, length, work, self._on_ended, [job], changes=True)
                )

    def _next(self) -> ApplyJob:
        job = self._waiting.popleft()
        self._waiting_bytes -= _payload_bytes(job)
        if self._before_sync:
            self._before_sync -= 1
        return job

    def _start_comparison(self, job: ApplyJob) -> Io:
        offset, length, coverage = job.offset, job.length, self._volume.coverage
        cover = coverage.cover_if_any(offset, length) if coverage.is_on else None
        if cover is None:
            return self._disk.read(offset, length, bytearray(length), self._on_ended, [job], True)
        work = partial(self._read_and_check, cover)
        return self._disk.call(
            offset, length, work, self._on_ended, [job], changes=False, holds_sync=True
        )

    def _read_and_check(self, cover: Cover) -> _Checked:
        """Runs in a thread."""
        data = bytearray(cover.length)
        self._backing.preadv([data], cover.offset)
        return _Checked(data, self._expected(cover).damaged(data))

    def _start_writes(self, first: ApplyJob) -> None:
        """Start a write together with the adjacent ones behind it."""
        run, offset, length = [first], first.offset, first.length
        buffers = [cast(Buffer, first.payload)]
        if self._waiting:
            merger = self._merger
            merger.begin(offset, length)
            while self._waiting:
                job = self._waiting[0]
                is_write = job.kind is _WRITE or job.kind is _RESYNC_WRITE
                if not (
                    is_write and job.peer == first.peer and merger.takes(job.offset, job.length)
                ):
                    break
                run.append(self._next())
                buffers.append(cast(Buffer, job.payload))
            length = merger.length
        cached = self._cached
        if cached is None or self._started or not cached.begin(offset, length):
            self._note(self._disk.write(offset, length, buffers, self._on_ended, run))
            return
        try:
            if len(run) == 1:
                self._backing.pwrite(buffers[0], offset)
            else:
                self._backing.pwritev(buffers, offset)
        except OSError as error:
            self._on_error(first, length, error)
        else:
            self._report_applied(run)
        cached.end()

    def _note(self, io: Io) -> None:
        self._started.append(io)
        self._started_bytes += io.length

    # Ending.

    def _on_ended(self, io: Io) -> None:
        error = io.error
        if io.context is None:
            self.orphans -= 1
            if error is not None and io.changes and not is_no_space(error):
                self._failed(f"write: {error}")
            return
        if error is not None and (io.changes or not self._is_mendable(io, error)):
            self._on_error(_jobs_of(io)[0], io.length, error)
            return
        self.report_ended()

    def report_ended(self) -> None:
        """Report the frames that have ended, up to the first gap. Call it within a turn."""
        while self.has_report:
            oldest = self._started.popleft()
            self._started_bytes -= oldest.length
            if oldest.changes:
                self._report_applied(_jobs_of(oldest))
            else:
                self._report_compared(oldest)
        if self._waiting:
            self._start_waiting()

    def _on_error(self, job: ApplyJob, length: int, error: Exception) -> None:
        self.lane.recall()
        self._waiting.clear()
        self._waiting_bytes = self._before_sync = 0
        while self._started:
            self._orphan(self._started.popleft())
        peer, kind, offset = job.peer, job.kind, job.offset
        if is_no_space(error):
            self._wanted = (offset, length)
            self._volume.no_space(describe_no_space(error, offset, length))
        else:
            what = "read" if kind is _DIGEST else "write"
            self._failed(f"{what} for {peer}: {error}")

    def _orphan(self, io: Io) -> None:
        self._started_bytes -= io.length
        io.context = None
        if not io.ended:
            self.orphans += 1

    def _report_applied(self, run: list[ApplyJob]) -> None:
        unreadable = self._unreadable
        for job in run:
            peer, seq, offset, length = job.peer, job.seq, job.offset, job.length
            if unreadable is not None and unreadable.any_in(offset, length):
                # The next sync verifies that the repaired blocks are readable.
                self._backing.read_back_at_sync(offset, length)
                if blocks := unreadable.clear(offset, length):
                    self._volume.on_rewritten(peer, offset, blocks << unreadable.block_shift)
            self._volume.applied(peer, seq)

    def _report_compared(self, io: Io) -> None:
        job = _jobs_of(io)[0]
        peer, seq, offset, length = job.peer, job.seq, job.offset, job.length
        data: bytearray | None = None
        damaged: list[Span] = []
        if io.error is not None:
            self._mark_unreadable(offset, length, io.error)
        elif isinstance(io.result, _Checked):
            data, damaged = io.result
        else:
            data = cast(bytearray, io.result)
        self._volume.compared(peer, seq, offset, length, self._compare(data, job.payload), damaged)

    def _compare(self, data: bytearray | None, digests: object) -> bytes:
        """Return one bit per block, set where the local digest differs from the source's."""
        block_bytes = 1 << self._volume.maps.remaining.block_shift
        mine = b"" if data is None else digests_of(data, block_bytes)
        theirs = bytes(digests)  # type: ignore[call-overload]
        blocks = len(theirs) // DIGEST_BYTES
        number = 0
        if mine != theirs:
            for block in range(blocks):
                start = block * DIGEST_BYTES
                if mine[start : start + DIGEST_BYTES] != theirs[start : start + DIGEST_BYTES]:
                    number |= 1 << block
        return number.to_bytes((blocks + 7) >> 3, "little")

    def _is_mendable(self, io: Io, error: Exception) -> bool:
        """Return whether a comparison's read error leaves the replica alive.

        The range is then reported as different, so the resync rewrites it. Only a write repairs a
        bad sector or a page whose writeback failed. If the disk loses the new write or cannot read
        it back, the sync at the end of the resync fails.
        """
        return is_bad_sector(error) and self._volume.may_rewrite(io.offset, io.length)

    def _mark_unreadable(self, offset: int, length: int, error: Exception) -> None:
        remaining = self._volume.maps.remaining
        if self._unreadable is None or self._unreadable.size_bytes != remaining.size_bytes:
            self._unreadable = Bitmap(
                remaining.size_bytes, remaining.block_shift, remaining.page_bytes
            )
        self._unreadable.mark(offset, length)
        if not self._logged_unreadable:
            self._logged_unreadable = True
            text = f"the local replica cannot be read at {offset}: {error}"
            self._volume.note("warning", f"{text}; all such places are resynced")


def _jobs_of(io: Io) -> list[ApplyJob]:
    return cast("list[ApplyJob]", io.context)


def _precedes(job: ApplyJob, other: ApplyJob) -> bool:
    """Return whether a frame has an earlier place in the same stream."""
    return job.peer == other.peer and job.seq < other.seq


def _payload_bytes(job: ApplyJob) -> int:
    return job.length if job.kind is _WRITE or job.kind is _RESYNC_WRITE else 0


def digests_of(data: bytearray, block_bytes: int) -> bytes:
    """Return the 16-byte BLAKE2b digests of consecutive blocks (the last may be short)."""
    digests = []
    zeroes, zero_digest = _zero_block(block_bytes)
    for start in range(0, len(data), block_bytes):
        block = data[start : start + block_bytes]
        # Most of a sparse volume is zeroes, and comparing costs a fiftieth of hashing.
        known = zero_digest if block == zeroes else None
        digests.append(known or blake2b(block, digest_size=DIGEST_BYTES).digest())
    return b"".join(digests)


@cache
def _zero_block(block_bytes: int) -> tuple[bytes, bytes]:
    zeroes = bytes(block_bytes)
    return zeroes, blake2b(zeroes, digest_size=DIGEST_BYTES).digest()
