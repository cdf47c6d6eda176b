"""A simulated node's snapshots: the real jobs and files, on a disk in memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.coverage import Cover
from repl.core.model.snapshot_jobs import Addition, SnapshotJob, SnapshotResult, Span
from repl.disk.delta.delta import Piece
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.snapshots.area import read_blocks
from repl.node.worker.datapath.open_saves import Batch
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from tests.sim.client_port import ClientPort
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import Op, OpKind
from tests.sim.snapshots.memory_folder import MemoryPlace

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.snapshots.checker import Checker


class Backing:
    """The data disk as an area reads it."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def size_bytes(self) -> int:
        return self._node.core.size_bytes

    def preadv(self, buffers, offset: int) -> None:
        (buffer,) = buffers
        data = self._node.data
        try:
            buffer[:] = (data.pread if self._node.digests is None else data.seen)(
                offset, len(buffer)
            )
        except OSError:
            self._node.world.snapshots.unreadable.add(self._node.name)
            raise

    def read_again(self, offset: int, length: int) -> bytes:
        data = bytearray(min(length, self.size_bytes - offset))
        self.preadv([data], offset)
        return bytes(data)

    def end_reads(self) -> None:
        """Nothing truncates a simulated disk."""

    def next_data(self, offset: int) -> tuple[int, int] | None:
        found = self._node.data.next_data(offset) if offset < self.size_bytes else None
        if found is None or found[0] >= self.size_bytes:
            return None
        return found[0], min(found[1], self.size_bytes)


class Additions:
    """Those of an open save, in place of additions.c. Its thread never waits for more."""

    def __init__(self, backing: Backing, signal: Callable[[], None]) -> None:
        self._backing = backing
        self._signal = signal
        self._queued: deque[Addition] = deque()
        self._saved: list[Span] = []
        self._is_closed = False

    def add(self, blocks: list[Span], covers: tuple[Cover, ...]) -> bool:
        if not self._is_closed:
            self._queued.append((blocks, covers))
        return not self._is_closed

    def close(self) -> None:
        self._is_closed = True

    def take_saved(self) -> list[Span]:
        saved = self._saved
        self._saved = []
        return saved

    def running_read(self) -> int:
        return 0

    def take(self, saved: list[Span]) -> Batch | None:
        if saved:
            self._saved += saved
            self._signal()
        if not self._queued:
            self.close()
            return None
        blocks, covers = self._queued.popleft()
        pieces: list[Piece] = []
        failed: list[Span] = []
        for offset, length in blocks:
            try:
                pieces.append((offset // BLOCK_BYTES, read_blocks(self._backing, offset, length)))
            except OSError:
                failed.append((offset, length))
        return blocks, pieces, failed, list(covers)


class AdditionsMaker:
    def __init__(self, backing: Backing, signal: Callable[[], None]) -> None:
        self.make = partial(Additions, backing, signal)

    def release_memory(self) -> None:
        """It holds nothing."""


class SnapshotWork:
    """The snapshots' disk of one machine, and the jobs of its present process."""

    def __init__(self, node: Node, checker: Checker, bytes_max: int) -> None:
        self._node = node
        self._checker = checker
        self.bytes_max = bytes_max
        self.place = MemoryPlace()
        self.place.step = node.effect
        #: Until then, the disk does not answer.
        self.hangs_until_s = 0.0
        self.jobs: SnapshotJobs
        #: The writes of a rollback. They pass the same checks as a client's.
        self.port = ClientPort(node)
        #: The backup of a restore that has asked for its end.
        self.finishing: bytes | None = None
        self._is_held = True

    def on_start(self) -> None:
        node = self._node
        self.port, self.finishing = ClientPort(node), None
        threads = (_Thread(node, self), _Thread(node, self))
        parts = self.place, Backing(node), node.work.disk, threads, self.request, _at_once
        additions = AdditionsMaker(Backing(node), threads[0].signal)
        self.jobs = SnapshotJobs(
            self, *parts, self, pause=lambda _pause_s: None, additions=additions
        )
        node.core.snapshots.configure(self.bytes_max)

    def expected(self, cover):
        return self._node.digests.digests.expected(cover)

    def confirms(self, cover, data):
        return self._node.digests.digests.confirms(cover, data)

    def carry_out(self, new_jobs: list[SnapshotJob]) -> None:
        for job in new_jobs:
            if isinstance(job.work, jobs.Cut):
                self._checker.on_cut(self._node, job.work.snapshot)
        self.jobs.carry_out(new_jobs)

    # `SnapshotCore`, between the jobs and the real one.

    def job_done(self, number: int, result: SnapshotResult) -> None:
        for op, *_ in result.writes:
            self.enter(op)
        self._node.core.snapshots.job_done(number, result)

    def job_moved(self, number: int, result: SnapshotResult) -> None:
        self._node.core.snapshots.job_moved(number, result)

    def open_save(self) -> SnapshotJob | None:
        return self._node.core.snapshots.open_save()

    def add_to_save(self, number: int, spans: list[Span]) -> Addition | None:
        return self._node.core.snapshots.add_to_save(number, spans)

    def on_batch_saved(self, number: int, blocks: list[Span]) -> None:
        self._node.core.snapshots.on_batch_saved(number, blocks)

    # The owner of the writes of a rollback or a restore.

    def request(self, offset: int, length: int, data: bytes | None) -> Op:
        assert offset % SECTOR_BYTES == length % SECTOR_BYTES == 0
        kind = OpKind.TRIM if data is None else OpKind.WRITE
        op = Op(self._node.world.next_version(), kind, offset, length, False)
        op.payload, op.owner = data or b"", self
        return op

    def enter(self, op: Op) -> None:
        self.port.enter(op)
        self._node.world.history.on_bypassing(op)
        self._node.world.exactness.on_requested(op.offset, op.length)

    def holds(self, _op: Op) -> bool:
        return self._is_held

    def answered(self, _op: Op) -> None:
        """The core does not wait for this."""

    def forget(self, op: Op) -> None:
        self._is_held = False
        self.port.forget(op)
        self._is_held = True

    def look(self) -> None:
        """Give up the writes that were read for a rollback which has stopped."""
        parts = self._node.core.parts
        is_idle = not (parts.snapshots.rollback.is_running or parts.writes.pending)
        is_drained = parts.writes.drained and not parts.state.abandoned_writes
        if self.port.in_flight and is_idle and is_drained:
            self.port.end(silent=False)


def _at_once(feed: Callable[[], None]) -> None:
    feed()


class _Thread:
    """Each call takes effect at one moment, and is reported at a later one."""

    def __init__(self, node: Node, work: SnapshotWork) -> None:
        self._node = node
        self._work = work
        self.on_signal: Callable[[], None] = lambda: None

    def run(self, call, *arguments, done) -> None:
        node, clock = self._node, self._node.world.clock

        def carry_out() -> None:
            if clock.now_s < self._work.hangs_until_s:
                node.beside_lane(0.25, carry_out)
                return
            self._work.place.is_in_job = True
            try:
                result = call(*arguments)
            finally:
                self._work.place.is_in_job = False
            node.beside_lane(node.world.disk_delay_s(node), partial(self._report, result, done))

        node.beside_lane(node.world.disk_delay_s(node) * 2, carry_out)

    def signal(self) -> None:
        """Wake the event loop from within a call. The call's end may be reported first."""
        node = self._node
        node.beside_lane(node.world.disk_delay_s(node) / 2, self._on_wake_up)

    def take_signal(self) -> bool:
        return False

    def _on_wake_up(self) -> None:
        lane = self._node.lane
        if lane is not None and lane.stepped.is_waiting and lane.stepped.offer_result():
            return
        self._in_turn(self.on_signal)

    def _report(self, result: object, done) -> None:
        self._in_turn(partial(done, result, None))

    def _in_turn(self, action: Callable[[], None]) -> None:
        node = self._node
        if node.lane is not None and node.lane.stepped.is_running:
            node.turn(action)
        else:
            action()  # in the turn that `beside_lane` has begun
