"""Carrying out the core's `SnapshotJob`s.

The jobs that change the area run in one thread, in their order. That thread also reads the old
blocks of a small save. Any other save first reads them through the disk queue. All saves that are
ready then share one write and one sync.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Final, Protocol, cast

from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import IoThreads, PolledThread
from nbdserver.linux.shortage import is_shortage
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.coverage import Cover
from repl.core.model.snapshot_jobs import SnapshotJob, SnapshotResult, Span
from repl.disk.delta.delta import Piece
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.digests import Expected
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area, Declined, Image
from repl.disk.replica.snapshots.checking import Checker, Contradicted
from repl.disk.replica.snapshots.old_blocks import GROUP_BYTES
from repl.disk.replica.snapshots.patience import Patience, describe
from repl.disk.replica.snapshots.place import AreaDirectory
from repl.node.worker.datapath.threads import assert_succeeded

#: A longer span is read in several operations.
READ_BYTES: Final = 1 << 20

_length_of: Final = itemgetter(1)

#: Makes the request for a rollback's write from its offset, its length and its data or None.
MakeRequest = Callable[[int, int, bytes | None], Hashable]


class SnapshotCore(Protocol):
    """The part of `Snapshots` that `SnapshotJobs` uses."""

    def job_done(self, number: int, result: SnapshotResult) -> None: ...
    def job_moved(self, number: int, result: SnapshotResult) -> None: ...
    def save_between_turns(self, spans: list[Span]) -> SnapshotJob | None: ...
    def end_between_turns(self, number: int, result: SnapshotResult) -> bool: ...


class BlockReader(Protocol):
    """The methods of `OldBlocks`."""

    def read(self, spans: list[Span]) -> tuple[list[Piece], list[Span]]: ...
    def close(self) -> None: ...


class _Waiting:
    """A job for the area's thread."""

    def __init__(self, job: SnapshotJob, area: Area | None) -> None:
        self.job = job
        self.area = area
        #: For a save: the open reads, their data, those that have failed, and what is to be zeroed.
        self.reads = 0
        self.pieces: list[Piece] = []
        self.failed: list[Span] = []
        self.zeroings: deque[Span] = deque()
        #: What the area's thread is to read for it.
        self.unread: list[Span] = []


class SnapshotJobs:
    """An executor of `Outbox.snapshots`. `run_turn` runs a turn that starts with its argument.

    `expected` reads the stored digests. Without it, no block of the backing is checked.
    `pause` lets a thread sleep during a shortage. `unchanged` is for `Area`. Without
    `old_blocks`, every save reads through the disk queue.
    """

    def __init__(
        self,
        core: SnapshotCore,
        place: AreaDirectory,
        backing: Image,
        disk: DiskQueue,
        threads: tuple[PolledThread, IoThreads],
        make_request: MakeRequest,
        run_turn: Callable[[Callable[[], None]], None],
        expected: Callable[[Cover], Expected] | None = None,
        pause: Callable[[float], None] = time.sleep,
        unchanged: Image | None = None,
        old_blocks: BlockReader | None = None,
    ) -> None:
        self._old_blocks = old_blocks
        self._unchanged = unchanged
        self._pause = pause
        self._expected = expected
        self._core = core
        self._place = place
        self._backing = backing
        self._disk = disk
        self._area_thread, self.read_threads = threads
        self._make_request = make_request
        self._run_turn = run_turn
        #: The area that the core has not given up, if any.
        self.area: Area | None = None
        self._waiting: deque[_Waiting] = deque()
        #: The jobs that the area's thread has.
        self._batch: list[_Waiting] = []
        #: The job for which that thread is reading the backing, or None.
        self._reading: _Waiting | None = None
        self._is_closed = False

    def carry_out(self, new_jobs: list[SnapshotJob]) -> None:
        """Begin jobs. The core hears of their ends in later turns."""
        for job in new_jobs:
            work = job.work
            if isinstance(work, jobs.Purge):
                self._give_up()
            elif job.area_id and self.area is None:
                patience = Patience(self._pause)
                self.area = Area(self._place, job.area_id, self._backing, patience, self._unchanged)
            if isinstance(work, jobs.Read):
                done = partial(self._on_read, job.number)
                self.read_threads.run(partial(self._read, self.area, work), done=done)
                continue
            waiting = _Waiting(job, self.area)
            self._waiting.append(waiting)
            if isinstance(work, jobs.Save):
                self._read_old_data(waiting, work)
        self._start()

    def serve_lane(self, spans: list[Span]) -> bool:
        """End the saves that are done and begin one for these ranges, without a turn.

        The lane calls it in its run. False means that this has nothing to do, or that it takes a
        turn. Nothing has then happened.
        """
        if self.area is None or not self._suits_thread(spans):
            return False
        result = self._area_thread.next_result()
        if isinstance(result, SnapshotResult):
            if not self._end_between_turns(result):
                return False
        elif not spans:
            return False
        if (job := self._core.save_between_turns(spans)) is not None:
            assert isinstance(job.work, jobs.Save)
            waiting = _Waiting(job, self.area)
            waiting.unread = job.work.writes
            waiting.zeroings.extend(job.work.zeroings)
            self._waiting.append(waiting)
        if self._waiting:
            self._start()
        return True

    def _end_between_turns(self, result: SnapshotResult) -> bool:
        """Report the result of the thread's batch, unless that takes a turn."""
        batch = self._batch
        if batch[-1].zeroings or not self._core.end_between_turns(batch[0].job.number, result):
            return False
        for waiting in batch[1:]:
            has_ended = self._core.end_between_turns(waiting.job.number, result)
            assert has_ended, "saves that share a sync have the same result"
        self._area_thread.drop_result()
        self._batch = []
        return True

    def running(self) -> dict[Hashable, str]:
        """Like `DiskQueue.running`, so that a hung backing is not taken for a hung area."""
        waiting = self._reading
        return {} if waiting is None else {waiting: "a read"}

    @property
    def shortage(self) -> str:
        """The error of a shortage for whose end a job is waiting, or ""."""
        return "" if self.area is None else self.area.patience.shortage

    def release_memory(self) -> None:
        """Free what `old_blocks` keeps for later saves, unless the area's thread may use it."""
        if self._old_blocks is not None and not self._batch:
            self._old_blocks.close()

    def close(self) -> None:
        """Begin no further job. One that runs may hang, so this does not wait for it."""
        self._give_up()
        self._waiting.clear()
        self.release_memory()
        if self._batch and self._old_blocks is not None and not self._is_closed:
            self._area_thread.run(self._old_blocks.close, done=assert_succeeded)
        self._is_closed = True
        self._area_thread.abandon()
        self.read_threads.abandon()

    def _give_up(self) -> None:
        """Fail all reads of the area from now on."""
        if self.area is not None:
            self.area.is_void, self.area = True, None

    # Jobs that change the area.

    def _read_old_data(self, waiting: _Waiting, save: jobs.Save) -> None:
        waiting.zeroings.extend(save.zeroings)
        if self._suits_thread(save.writes):
            waiting.unread = save.writes
            return
        for offset, length in save.writes:
            for start in range(offset, offset + length, READ_BYTES):
                waiting.reads += 1
                size = min(READ_BYTES, offset + length - start)
                self._disk.read(start, size, None, self._on_old_data, waiting)

    def _suits_thread(self, spans: list[Span]) -> bool:
        """Return whether the area's thread may read these blocks, which saves a turn."""
        # A repair changes its block unsaved, and only the queue lets a read wait for that.
        if self._old_blocks is None or self._disk.order.changing:
            return False
        # The queue reads a large save while the thread writes the one before.
        return sum(map(_length_of, spans)) <= GROUP_BYTES

    def _on_old_data(self, io: Io) -> None:
        waiting = cast(_Waiting, io.context)
        if io.error is not None:
            waiting.failed.append((io.offset, io.length))
        else:
            data = cast(bytes, io.result)
            if io.length % BLOCK_BYTES:
                data = bytes(data) + bytes(-io.length % BLOCK_BYTES)
            waiting.pieces.append((io.offset // BLOCK_BYTES, data))
        waiting.reads -= 1
        if not waiting.reads:
            self._start()

    def _start(self) -> None:
        if self._batch or not self._waiting or self._waiting[0].reads:
            return
        batch = [self._waiting.popleft()]
        while self._waiting and _share_a_sync(batch[-1], self._waiting[0]):
            batch.append(self._waiting.popleft())
        self._batch = batch
        self._area_thread.run(self._work, batch, done=self._on_worked)

    def _work(self, batch: list[_Waiting]) -> SnapshotResult:
        last = batch[-1]
        area, job, error = last.area, last.job, ""
        try:
            if isinstance(job.work, jobs.Purge):
                self._place.purge()
                return SnapshotResult()
            if area is None or area.is_void:
                return SnapshotResult(error="the snapshots had to be deleted")
            area.bytes_max, area.pinned_id = job.bytes_max, job.pinned_id
            is_save = isinstance(job.work, jobs.Save)
            try:
                if is_save:
                    self._save(area, batch)
                else:
                    _change(area, job.work)
            except Declined as refusal:
                error = str(refusal.strerror)
            given_up, damaged = area.take_given_up(), area.take_damaged()
            holdings = area.holdings(looks=bool(given_up) or not is_save)
            return SnapshotResult(holdings, error, given_up=given_up, damaged=damaged)
        except OSError as failure:
            if area is not None:
                area.is_void = True
            return SnapshotResult(error=describe(failure))

    def _save(self, area: Area, batch: list[_Waiting]) -> None:
        pieces: list[Piece] = []
        failed: list[Span] = []
        unread: list[Span] = []
        covers: list[Cover] = []
        for each in batch:
            assert isinstance(each.job.work, jobs.Save)
            covers += each.job.work.covers
            pieces += each.pieces
            failed += each.failed
            unread += each.unread
        last = batch[-1]
        if unread:
            assert self._old_blocks is not None
            self._reading = last
            more_pieces, more_failed = self._old_blocks.read(unread)
            self._reading = None
            if area.is_void:  # the backing's descriptor may have been closed during the read
                raise reading.Gone
            pieces += more_pieces
            failed += more_failed
        checker = self._checker(covers) if covers else None
        if last.zeroings:
            failed += area.next_step(last.zeroings, checker)
        area.save(pieces, checker, failed)

    def _checker(self, covers: Iterable[Cover]) -> Checker | None:
        return None if self._expected is None else Checker(self._expected, covers)

    def _on_worked(self, result: SnapshotResult | None, bug: Exception | None) -> None:
        if bug is not None:
            raise bug
        assert result is not None
        batch = self._batch
        self._batch = []
        last_number = batch[-1].job.number
        if batch[-1].zeroings and not result.error:
            # The rest of a long zeroing takes further steps.
            batch[-1].pieces, batch[-1].failed, batch[-1].unread = [], [], []
            self._waiting.appendleft(batch.pop())
        self._start()
        self._run_turn(partial(self._report, batch, last_number, result))

    def _report(self, batch: list[_Waiting], last_number: int, result: SnapshotResult) -> None:
        if not batch:
            self._core.job_moved(last_number, result)
        for waiting in batch:
            self._core.job_done(waiting.job.number, result)
            if result.given_up:
                result = replace(result, given_up=())

    # Jobs that only read.

    def _read(self, area: Area | None, work: jobs.Read) -> SnapshotResult:
        try:
            if area is None:
                raise reading.Gone
            if isinstance(work, jobs.Measure):
                return SnapshotResult(
                    count_bytes=reading.measure(area, work.snapshot_id, work.checks)
                )
            if isinstance(work, jobs.Send):
                place = work.snapshot_id, work.base_id, work.cursor
                checker = self._checker(work.covers)
                payload, cursor = reading.send(area, *place, work.payload_bytes_max, checker)
                unsaved = tuple(checker.seen) if checker else ()
                return SnapshotResult(payload=payload, cursor=cursor, unsaved=unsaved)
            if isinstance(work, jobs.Lend):
                checker = self._checker(work.covers)
                lent = reading.read(area, work.snapshot_id, work.offset, work.length, checker)
                return SnapshotResult(
                    payload=bytes(lent), unsaved=tuple(checker.seen) if checker else ()
                )
            if isinstance(work, jobs.Sum):
                return reading.sum_up(area, work.snapshot_id, work.base_id, work.cursor)
            if isinstance(work, jobs.Check):
                damaged, count_bytes, cursor = reading.check(area, work.cursor)
                return SnapshotResult(
                    damaged=(*damaged.items(),), count_bytes=count_bytes, cursor=cursor
                )
            found, cursor = reading.restore(area, work.snapshot_id, work.cursor)
            writes = tuple(
                (self._make_request(offset, length, data), offset, length, data is None)
                for offset, length, data in _cut(found, work.write_bytes_max)
            )
            return SnapshotResult(writes=writes, cursor=cursor)
        except Contradicted as error:
            return SnapshotResult(error=describe(error), unsaved=tuple(error.spans))
        except OSError as error:
            is_damaged = not (isinstance(error, reading.Gone) or is_shortage(error))
            return SnapshotResult(error=describe(error), is_damaged=is_damaged)

    def _on_read(self, number: int, result: SnapshotResult | None, bug: Exception | None) -> None:
        if bug is not None:
            raise bug
        assert result is not None
        self._run_turn(partial(self._core.job_done, number, result))


def _cut(writes: list[reading.Write], bytes_max: int) -> Iterator[reading.Write]:
    """Yield the writes, those with data in pieces of at most `bytes_max`."""
    for offset, length, data in writes:
        if data is None:
            yield offset, length, None
            continue
        for start in range(0, length, bytes_max):
            piece = data[start : start + bytes_max]
            yield offset + start, len(piece), piece


def _share_a_sync(earlier: _Waiting, later: _Waiting) -> bool:
    are_saves = isinstance(earlier.job.work, jobs.Save) and isinstance(later.job.work, jobs.Save)
    return are_saves and earlier.area is later.area and not (earlier.zeroings or later.reads)


def _change(area: Area, work: jobs.Work) -> None:
    if isinstance(work, jobs.Load):
        area.patience.insist(area.load, work)
    elif isinstance(work, jobs.Cut):
        area.cut(work)
    elif isinstance(work, jobs.Edit):
        area.edit(work)
    elif isinstance(work, jobs.Suspect):
        area.suspect()
    elif isinstance(work, jobs.Tidy):
        area.tidy(work)
    else:
        assert isinstance(work, jobs.Receive)
        area.receive(work)
