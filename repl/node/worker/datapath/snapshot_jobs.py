"""Carrying out the core's `SnapshotJob`s.

The jobs that change the area run in one thread, in their order. A save first reads its old blocks
through the disk queue. All saves that are ready then share one write and one sync. The lane's
small writes go into an open save instead (`open_saves.py`).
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
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.coverage import Cover
from repl.core.model.snapshot_jobs import Addition, SnapshotJob, SnapshotResult, Span
from repl.disk.delta.delta import Piece
from repl.disk.delta.format import BLOCK_BYTES, Damaged
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area, Declined, Image
from repl.disk.replica.snapshots.checking import Checker, Contradicted, StoredDigests
from repl.disk.replica.snapshots.patience import Patience, describe
from repl.disk.replica.snapshots.place import AreaDirectory
from repl.node.worker.datapath.open_saves import (
    ADDITION_BYTES_MAX,
    SMALL_WRITE_BYTES_MAX,
    Additions,
    AdditionsMaker,
    save_additions,
)

#: A longer span is read in several operations.
READ_BYTES: Final = 1 << 20

_length_of: Final = itemgetter(1)

#: Makes the request for a rollback's write from its offset, its length and its data or None.
MakeRequest = Callable[[int, int, bytes | None], Hashable]


class SnapshotCore(Protocol):
    """The part of `Snapshots` that `SnapshotJobs` uses."""

    def job_done(self, number: int, result: SnapshotResult) -> None: ...
    def job_moved(self, number: int, result: SnapshotResult) -> None: ...
    def open_save(self) -> SnapshotJob | None: ...
    def add_to_save(self, number: int, spans: list[Span]) -> Addition | None: ...
    def on_batch_saved(self, number: int, blocks: list[Span]) -> None: ...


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
        #: Only for an open save.
        self.additions: Additions | None = None


class SnapshotJobs:
    """An executor of `Outbox.snapshots`. `run_turn` runs a turn that starts with its argument.

    `pause` lets a thread sleep during a shortage. `unchanged` is for `Area`. `serve_lane` needs
    `additions`.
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
        digests: StoredDigests,
        pause: Callable[[float], None] = time.sleep,
        unchanged: Image | None = None,
        additions: AdditionsMaker | None = None,
    ) -> None:
        self._additions = additions
        self._unchanged = unchanged
        self._pause = pause
        self._digests = digests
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
        #: The open save that takes the lane's blocks. It may have to wait for the thread.
        self._open: _Waiting | None = None
        self._area_thread.on_signal = self._on_signal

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
            self._close_open_save()
            waiting = _Waiting(job, self.area)
            self._waiting.append(waiting)
            if isinstance(work, jobs.Save):
                self._read_old_data(waiting, work)
        self._start()

    def serve_lane(self, spans: list[Span]) -> bool:
        """Let the open save take these ranges, and report what it has saved, without a turn.

        The lane calls it in its run. False means that the ranges take a turn, or without ranges,
        that this has found nothing to do.
        """
        has_news = False
        if self._batch and (additions := self._batch[0].additions) is not None:
            # Before the blocks are taken, so that the signal for later ones stays.
            has_news = not spans and self._area_thread.take_signal()
            if saved := additions.take_saved():
                self._core.on_batch_saved(self._batch[0].job.number, saved)
                has_news = True
        if not spans:
            return has_news
        # A repair changes its block unsaved, and only the queue lets a read wait for that.
        if self._disk.order.changing:
            return False
        if max(map(_length_of, spans)) > SMALL_WRITE_BYTES_MAX:
            return False
        return self._add(spans) or self._add_to_new_save(spans)

    def _add(self, spans: list[Span]) -> bool:
        """Return whether the open save has taken these ranges."""
        waiting = self._open
        if waiting is None or waiting.additions is None:
            return False
        addition = self._core.add_to_save(waiting.job.number, spans)
        return addition is not None and waiting.additions.add(*addition)

    def _add_to_new_save(self, spans: list[Span]) -> bool:
        if self.area is None or sum(map(_length_of, spans)) > ADDITION_BYTES_MAX:
            return False
        self._close_open_save()
        additions = None if self._additions is None else self._additions.make()
        if additions is None or (job := self._core.open_save()) is None:
            return False
        self._open = _Waiting(job, self.area)
        self._open.additions = additions
        self._waiting.append(self._open)
        is_added = self._add(spans)
        self._start()
        return is_added

    def _close_open_save(self) -> None:
        if self._open is not None and self._open.additions is not None:
            self._open.additions.close()
        self._open = None

    def _on_signal(self) -> None:
        """Report the batches of an open save for which no running lane has looked."""
        waiting = self._batch[0] if self._batch else None
        if waiting is None or waiting.additions is None:
            return
        if saved := waiting.additions.take_saved():
            self._run_turn(partial(self._core.on_batch_saved, waiting.job.number, saved))

    def running(self) -> dict[Hashable, str]:
        """Like `DiskQueue.running`, so that a hung backing is not taken for a hung area."""
        waiting = self._batch[0] if self._batch else None
        if waiting is None or waiting.additions is None:
            return {}
        read = waiting.additions.running_read()
        return {(waiting, read): "a read"} if read else {}

    @property
    def shortage(self) -> str:
        """The error of a shortage for whose end a job is waiting, or ""."""
        return "" if self.area is None else self.area.patience.shortage

    def release_memory(self) -> None:
        """Free what is kept for later open saves, unless a job may use it."""
        if self._additions is not None and not (self._batch or self._waiting):
            self._additions.release_memory()

    def close(self) -> None:
        """Begin no further job. One that runs may hang, so this does not wait for it."""
        self._give_up()
        self._close_open_save()
        self._waiting.clear()
        self._additions = None
        self._area_thread.abandon()
        self.read_threads.abandon()

    def _give_up(self) -> None:
        """Fail all reads of the area from now on."""
        if self.area is not None:
            self.area.is_void, self.area = True, None

    # Jobs that change the area.

    def _read_old_data(self, waiting: _Waiting, save: jobs.Save) -> None:
        waiting.zeroings.extend(save.zeroings)
        for offset, length in save.writes:
            for start in range(offset, offset + length, READ_BYTES):
                waiting.reads += 1
                size = min(READ_BYTES, offset + length - start)
                self._disk.read(start, size, None, self._on_old_data, waiting)

    def _on_old_data(self, io: Io) -> None:
        waiting = cast(_Waiting, io.context)
        if io.error is not None:
            waiting.failed.append((io.offset, io.length))
        else:
            waiting.pieces.append(_piece_of(io.offset, cast(bytes, io.result)))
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
                if last.additions is not None:
                    save_additions(area, last.additions, self._digests)
                elif is_save:
                    self._save(area, batch)
                else:
                    _change(area, job.work)
            except Declined as refusal:
                error = str(refusal.strerror)
            given_up, damaged = area.take_given_up(), area.take_damaged()
            knows_room = is_save and not given_up and last.additions is None
            holdings = area.holdings(looks=not knows_room)
            return SnapshotResult(holdings, error, given_up=given_up, damaged=damaged)
        except OSError as failure:
            if area is not None:
                area.is_void = True
            return SnapshotResult(error=describe(failure))

    def _save(self, area: Area, batch: list[_Waiting]) -> None:
        pieces: list[Piece] = []
        failed: list[Span] = []
        covers: list[Cover] = []
        for each in batch:
            assert isinstance(each.job.work, jobs.Save)
            if supplied := each.job.work.supplied:
                area.save_if_room([_piece_of(offset, data) for offset, data in supplied])
            if withdrawn := each.job.work.withdrawn:
                area.forget_supplied(withdrawn)
            covers += each.job.work.covers
            pieces += each.pieces
            failed += each.failed
        last = batch[-1]
        checker = self._checker(covers) if covers else None
        if last.zeroings:
            failed += area.next_step(last.zeroings, checker)
        area.save(pieces, checker, failed)

    def _checker(self, covers: Iterable[Cover]) -> Checker:
        return Checker(self._digests.expected, covers)

    def _on_worked(self, result: SnapshotResult | None, bug: Exception | None) -> None:
        if bug is not None:
            raise bug
        assert result is not None
        batch = self._batch
        self._batch = []
        last_number = batch[-1].job.number
        if batch[0] is self._open:
            self._open = None
        if batch[-1].zeroings and not result.error:
            # The rest of a long zeroing takes further steps.
            batch[-1].pieces, batch[-1].failed = [], []
            self._waiting.appendleft(batch.pop())
        self._start()
        self._run_turn(partial(self._report, batch, last_number, result))

    def _report(self, batch: list[_Waiting], last_number: int, result: SnapshotResult) -> None:
        if not batch:
            self._core.job_moved(last_number, result)
        for waiting in batch:
            if waiting.additions is not None and (saved := waiting.additions.take_saved()):
                self._core.on_batch_saved(waiting.job.number, saved)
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
                return SnapshotResult(payload=payload, cursor=cursor, unsaved=tuple(checker.seen))
            if isinstance(work, jobs.Lend):
                checker = self._checker(work.covers)
                lent = reading.read(area, work.snapshot_id, work.offset, work.length, checker)
                return SnapshotResult(payload=bytes(lent), unsaved=tuple(checker.seen))
            if isinstance(work, jobs.Sum):
                return reading.sum_up(
                    area, work.snapshot_id, work.base_id, work.cursor, work.listed
                )
            if isinstance(work, jobs.Check):
                damaged, count_bytes, cursor = reading.check(area, work.cursor)
                return SnapshotResult(
                    damaged=(*damaged.items(),), count_bytes=count_bytes, cursor=cursor
                )
            spoiled: list[Span] = []
            found, cursor = reading.restore(area, work.snapshot_id, work.cursor, spoiled)
            writes = tuple(
                (self._make_request(offset, length, data), offset, length, data is None)
                for offset, length, data in _cut(found, work.write_bytes_max)
            )
            return SnapshotResult(writes=writes, spoiled=tuple(spoiled), cursor=cursor)
        except Contradicted as error:
            return SnapshotResult(error=describe(error), unsaved=tuple(error.spans))
        except OSError as error:
            result = SnapshotResult(error=describe(error), is_damaged=reading.is_damage(error))
            if area is not None and isinstance(error, Damaged):
                return replace(result, damaged=reading.damaged_in(area, *error.span))
            return result

    def _on_read(self, number: int, result: SnapshotResult | None, bug: Exception | None) -> None:
        if bug is not None:
            raise bug
        assert result is not None
        self._run_turn(partial(self._core.job_done, number, result))


def _piece_of(offset: int, data: bytes) -> Piece:
    """Return the blocks from `offset` on. The volume's last block is filled up with zeroes."""
    if len(data) % BLOCK_BYTES:
        data = bytes(data) + bytes(-len(data) % BLOCK_BYTES)
    return offset // BLOCK_BYTES, data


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
    if earlier.additions is not None or later.additions is not None:
        return False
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
