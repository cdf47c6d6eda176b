"""A write without room is neither done nor failed: it is tried again as it is, or let go of."""

from __future__ import annotations

import errno
from typing import cast

import pytest

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.threads import IoThreads
from repl.core.model.outbox import DiskJob, WriteKind
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath.client_writes import ZERO_STEP_BYTES, ClientWriter
from tests.support.held_disk import HeldThreads, held_queue

NO_SPACE = OSError(errno.ENOSPC, "No space left on device")


class Disk:
    """A backing that notes what it was asked, and has room below `room_until` only."""

    def __init__(self) -> None:
        self.written: list[tuple[int, int]] = []
        self.zeroed: list[tuple[int, int]] = []
        self.room_until = 1 << 40
        self.error: OSError = NO_SPACE

    def _check(self, end: int) -> None:
        if end > self.room_until:
            raise self.error

    def pwrite(self, buffer: bytes, offset: int) -> None:
        self.pwritev([buffer], offset)

    def pwritev(self, buffers: list[bytes], offset: int) -> None:
        end = offset + sum(map(len, buffers))
        self._check(end)
        self.written.append((offset, end))

    def zero(self, offset: int, length: int) -> None:
        self._check(offset + length)
        self.zeroed.append((offset, length))

    punch = zero


class Core:
    """What the writer tells the volume."""

    def __init__(self) -> None:
        self.done: list[object] = []
        self.full = ""
        self.failed = ""

    def disk_done(self, op: object) -> None:
        self.done.append(op)

    def no_space(self, reason: str) -> None:
        self.full = reason

    def space_back(self) -> None:
        self.full = ""


class Op:
    """A client's request with its payload."""

    def __init__(self, payload: bytes = b"") -> None:
        self.payload = payload


class Bench:
    """A writer and everything around it."""

    def __init__(self, *, cached: bool) -> None:
        self.disk, self.core, self.threads = Disk(), Core(), HeldThreads()
        self.failures: list[str] = []
        self.queue = held_queue(self.disk, self.threads)
        self.writer = ClientWriter(
            self.core,
            cast(Backing, self.disk),
            self.queue,
            CachedWrites(self.queue.order, lambda: 1.0) if cached else None,
            cast(IoThreads, self.threads),
            self.failures.append,
        )

    def write(self, jobs: list[DiskJob]) -> None:
        self.writer.write(jobs)
        self.threads.work()

    def retry(self) -> None:
        self.writer.retry()
        self.threads.work()


@pytest.fixture(params=["direct", "writeback"])
def bench(request: pytest.FixtureRequest) -> Bench:
    return Bench(cached=request.param == "writeback")


def write(offset: int, length: int = 4096) -> DiskJob:
    return DiskJob(Op(bytes(length)), WriteKind.WRITE, offset, length)


def zero(offset: int, length: int) -> DiskJob:
    return DiskJob(Op(), WriteKind.ZERO, offset, length)


def test_adjacent_writes_go_down_in_one_call(bench: Bench) -> None:
    jobs = [write(0), write(4096), write(16384)]
    bench.write(jobs)
    assert bench.disk.written == [(0, 8192), (16384, 20480)]
    assert bench.core.done == [job.op for job in jobs]


def test_write_without_space_waits_and_its_neighbours_do_not(bench: Bench) -> None:
    bench.disk.room_until = 8192
    jobs = [write(0), write(4096), write(8192)]
    bench.write(jobs)
    assert bench.core.done == [job.op for job in jobs[:2]]
    assert bench.writer.starved and bench.core.full
    bench.retry()
    assert bench.core.done == [job.op for job in jobs[:2]], "there is still no room"
    bench.disk.room_until = 1 << 20
    bench.retry()
    assert bench.core.done == [job.op for job in jobs]
    assert not bench.writer.starved and not bench.core.full and not bench.failures


def test_write_that_was_let_go_is_never_carried_out(bench: Bench) -> None:
    bench.disk.room_until = 0
    job = write(0)
    bench.write([job])
    bench.writer.let_go()
    bench.disk.room_until = 1 << 20
    bench.retry()
    assert bench.disk.written == []
    assert bench.core.done == [job.op], "its buffer is given back"


def test_other_errors_fail_the_replica(bench: Bench) -> None:
    bench.disk.room_until, bench.disk.error = 0, OSError(errno.EIO, "Input/output error")
    bench.write([write(0), write(4096)])
    assert len(bench.failures) == 1 and not bench.core.done and not bench.writer.starved


@pytest.mark.parametrize("start", [0, 512])
def test_long_zeroing_leaves_the_turn_and_is_done_at_its_end(bench: Bench, start: int) -> None:
    job = zero(start, 3 * ZERO_STEP_BYTES + 512 - start)
    bench.writer.write([job])
    assert not bench.disk.zeroed and not bench.core.done
    bench.threads.work()
    ends = [offset + length for offset, length in bench.disk.zeroed]
    assert ends == [ZERO_STEP_BYTES, 2 * ZERO_STEP_BYTES, 3 * ZERO_STEP_BYTES, ends[2] + 512]
    assert bench.core.done == [job.op]


def test_long_zeroing_without_space_is_tried_again_in_a_thread(bench: Bench) -> None:
    bench.disk.room_until = ZERO_STEP_BYTES
    job = zero(0, 2 * ZERO_STEP_BYTES)
    bench.writer.write([job])
    bench.threads.work()
    assert bench.writer.starved and not bench.core.done
    bench.disk.room_until = 1 << 40
    bench.writer.retry()
    bench.threads.work()
    assert bench.core.done == [job.op] and not bench.core.full


def test_writes_are_reported_as_they_end_and_not_before() -> None:
    bench, jobs = Bench(cached=False), [write(0), write(16384)]
    bench.writer.write(jobs)
    assert not bench.core.done
    bench.threads.end(1)
    assert bench.core.done == [jobs[1].op]


@pytest.mark.parametrize(
    ("job", "at_once"),
    [(write(0), True), (write(512), False), (write(0, 1 << 20), False), (zero(0, 4096), False)],
)
def test_only_small_writes_of_whole_pages_are_done_in_the_turn(job: DiskJob, at_once: bool) -> None:
    bench = Bench(cached=True)
    bench.writer.write([job])
    assert bool(bench.core.done) == at_once


def test_a_write_is_not_tried_again_while_its_last_attempt_runs(bench: Bench) -> None:
    bench.disk.room_until = 0
    jobs = [write(0), write(16384)]
    bench.write(jobs)
    bench.disk.room_until = 1 << 20
    bench.writer.retry()
    bench.writer.retry()
    assert len(bench.threads.calls) == 1 and bench.core.full
    bench.threads.work()
    assert bench.core.done == [job.op for job in jobs] and not bench.core.full
