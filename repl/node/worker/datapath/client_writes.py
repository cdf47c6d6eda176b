"""Writing client requests to the backing, with adjacent writes coalesced.

The writes go through the `DiskQueue` and are reported in later turns, in any order. A write that
finds no free space is queued and retried unchanged, in order, until it succeeds or the volume
abandons it. While it waits, it is neither acknowledged nor failed. The core makes all replication
decisions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, cast

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.queue import DiskQueue, Io, WriteMerger
from nbdserver.disk.threads import IoThreads
from nbdserver.linux.transfers import Buffer
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.disk.replica.backing import Backing, is_no_space

#: A larger range is zeroed in the background, in steps of this size.
ZERO_STEP_BYTES = 8 << 20
#: A survey lists at most this many parts with data. The rest of its range then counts as data.
SURVEY_PARTS_MAX = 1024

_WRITE: Final = WriteKind.WRITE


class WriterCore(Protocol):
    """The part of `Volume` that `ClientWriter` uses."""

    @property
    def failed(self) -> str: ...
    def disk_done(self, op: Op) -> None: ...
    def disk_surveyed(self, op: Op, parts: list[tuple[int, int]]) -> None: ...
    def disk_has_room(self, op: Op) -> None: ...
    def no_space(self, reason: str) -> None: ...
    def space_back(self) -> None: ...


class ClientWriter:
    """An executor of `DiskJob`s. A disk error is passed to `failed`.

    `cached` is None in direct mode. Long zeroings run in the pool `background`.
    """

    def __init__(
        self,
        volume: WriterCore,
        backing: Backing,
        disk: DiskQueue,
        cached: CachedWrites | None,
        background: IoThreads,
        failed: Callable[[str], None],
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._disk = disk
        self._cached = cached
        self._background = background
        self._failed = failed
        self._merger = WriteMerger()
        #: Writes that are waiting for free space, oldest first.
        self._starved: list[DiskJob] = []
        #: The job from `_starved` that is being tried again.
        self._retried: DiskJob | None = None
        self._written: Callable[[Io], None] = self._on_written

    def write(self, jobs: list[DiskJob]) -> None:
        """Start a turn's jobs. They must not overlap each other or any job in flight."""
        index, count, cached, merger = 0, len(jobs), self._cached, self._merger
        while index < count:
            first, job = index, jobs[index]
            start, length = job.offset, job.length
            index += 1
            if job.kind is not _WRITE:
                self._start(job)
                continue
            if index < count:
                merger.begin(start, length)
                while index < count:
                    job = jobs[index]
                    if job.kind is not _WRITE or not merger.takes(job.offset, job.length):
                        break
                    index += 1
                length = merger.length
            if cached is None or not cached.begin(start, length):
                self._queue(jobs[first:index], start, length)
                continue
            try:
                self._write_now(jobs, first, index, start)
            except OSError as error:
                self._on_error(jobs[first:index], error)
                if not is_no_space(error):
                    return
            cached.end()

    def adopt(self, job: DiskJob) -> Io:
        """Take over a write or a trim that the lane has sent to the disk."""
        if job.kind is WriteKind.TRIM:
            work = partial(self._backing.punch, job.offset, job.length)
            return self._disk.adopt_call(job.offset, job.length, work, self._written, [job])
        return self._disk.adopt(job.offset, job.length, _payload(job), self._written, [job])

    def retry(self) -> None:
        """Retry the writes that are waiting for free space, until one finds none again."""
        if self._retried is not None or self._volume.failed:
            return
        if self._starved:
            self._retried = self._starved.pop(0)
            self._start(self._retried)
        else:
            self._volume.space_back()

    @property
    def starved(self) -> bool:
        """Whether a write is waiting for free space, and is not being tried again right now."""
        return bool(self._starved)

    def let_go(self) -> None:
        """Drop the writes that are waiting for free space, after the volume has abandoned them."""
        starved, self._starved = self._starved, []
        for job in starved:
            self._volume.disk_done(job.op)
        self._volume.space_back()

    def _write_now(self, jobs: list[DiskJob], first: int, stop: int, start: int) -> None:
        if stop == first + 1:
            self._backing.pwrite(_payload(jobs[first]), start)
        else:
            self._backing.pwritev([_payload(job) for job in jobs[first:stop]], start)
        for index in range(first, stop):
            self._volume.disk_done(jobs[index].op)

    def _start(self, job: DiskJob) -> None:
        if job.kind is _WRITE:
            self._queue([job], job.offset, job.length)
        elif job.kind is WriteKind.SURVEY:
            work = partial(self._survey, job.offset, job.offset + job.length)
            self._disk.call(job.offset, job.length, work, self._on_surveyed, job, changes=False)
        elif job.kind is WriteKind.PROBE:
            probe = partial(self._backing.probe_space, job.offset, job.length)
            self._disk.call(job.offset, job.length, probe, self._on_probed, job, changes=False)
        else:
            self._zero(job, job.offset)

    def _queue(self, run: list[DiskJob], start: int, length: int) -> None:
        self._disk.write(start, length, [_payload(job) for job in run], self._written, run)

    def _survey(self, position: int, end: int) -> list[tuple[int, int]]:
        """Return the parts (offset, length) of a range that may hold data. Runs in a thread."""
        parts: list[tuple[int, int]] = []
        while position < end:
            data = self._backing.next_data(position)
            if data is None or data[0] >= end:
                break
            position = min(data[1], end) if len(parts) + 1 < SURVEY_PARTS_MAX else end
            if position > data[0]:
                parts.append((data[0], position - data[0]))
        return parts

    def _on_surveyed(self, io: Io) -> None:
        job = cast(DiskJob, io.context)
        if io.error is None:
            self._volume.disk_surveyed(job.op, cast("list[tuple[int, int]]", io.result))
        else:
            self._failed(f"search for holes: {io.error}")
            self._volume.disk_surveyed(job.op, [(job.offset, job.length)])

    def _on_probed(self, io: Io) -> None:
        job = cast(DiskJob, io.context)
        if io.error is not None:
            self._on_error([job], io.error)
            return
        self._volume.disk_has_room(job.op)
        self._retry_behind(job)

    def _zero(self, job: DiskJob, position: int) -> None:
        """Start the step of a zeroing that begins at `position`."""
        kind, start, length = job.kind, job.offset, job.length
        count = start + length - position
        if count > ZERO_STEP_BYTES:
            # A step that ended inside a block would leave that block allocated.
            count = ZERO_STEP_BYTES - position % 4096
        zero = self._backing.punch if kind is WriteKind.TRIM else self._backing.zero
        # Zeroing can take minutes, and must not delay syncs or reads.
        background = self._background if length > ZERO_STEP_BYTES else None
        work = partial(zero, position, count)
        self._disk.call(
            position, count, work, self._on_zeroed, [job], changes=True, background=background
        )

    def _on_zeroed(self, io: Io) -> None:
        (job,) = cast("list[DiskJob]", io.context)
        position = io.offset + io.length
        if io.error is not None or position == job.offset + job.length or self._volume.failed:
            self._on_written(io)
        else:
            self._zero(job, position)

    def _on_written(self, io: Io) -> None:
        run = cast("list[DiskJob]", io.context)
        if io.error is not None:
            self._on_error(run, io.error)
            return
        for job in run:
            self._volume.disk_done(job.op)
        if self._retried is not None:
            self._retry_behind(run[0])

    def _retry_behind(self, job: DiskJob) -> None:
        """If this job was being tried again, go on with the next one that waits for free space."""
        if self._is_retried(job):
            self._retried = None
            self.retry()

    def _is_retried(self, job: DiskJob) -> bool:
        return self._retried is not None and self._retried.op is job.op

    def _on_error(self, run: list[DiskJob], error: Exception) -> None:
        if not is_no_space(error):
            self._failed(f"write: {error}")
            if self._volume.failed:
                # The volume has abandoned these writes, so this only releases their memory.
                for job in run:
                    self._volume.disk_done(job.op)
        elif len(run) > 1:
            # Retry one by one: writes to allocated blocks need no free space.
            for job in run:
                self._start(job)
        else:
            self._volume.no_space(describe_no_space(error, run[0].offset, run[0].length))
            if self._is_retried(run[0]):
                self._retried = None
                self._starved.insert(0, run[0])
            else:
                self._starved.append(run[0])


def _payload(job: DiskJob) -> Buffer:
    return job.op.payload  # type: ignore[attr-defined, no-any-return]


def describe_no_space(error: Exception, start: int, length: int) -> str:
    """Return the reason that the status shows for a write that found no free space."""
    assert isinstance(error, OSError)
    return f"{error.strerror or error} ({length} bytes at {start})"
