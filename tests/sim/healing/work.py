"""One node's digest file, and its real verify jobs and resync reads on a `FlawedDisk`."""

from __future__ import annotations

import errno
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from repl.core.model.differences import Span
from repl.core.model.outbox import CopyJob, SendJob
from repl.core.model.read_check import Answer, ReadCheck
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import Fetched, StoreDigests
from repl.core.model.verify_results import Results
from repl.core.replication.heals import Verdict
from repl.core.wire import Type
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import DigestFile
from repl.node.worker.datapath.resync_reads import ResyncReader
from repl.node.worker.datapath.verify_jobs import VerifyJobs
from tests.sim.cells import Event
from tests.sim.disk import SECTOR_BYTES
from tests.sim.healing.disk import FlawedDisk, block_of
from tests.sim.healing.reads import ReadWork
from tests.sim.jobs import send_fields
from tests.sim.ledger import Op
from tests.sim.snapshots.memory_folder import MemoryFolder, MemoryPlace

if TYPE_CHECKING:
    from tests.sim.healing.checker import Checker
    from tests.sim.node import Node

FILE_NAME = "r0"
#: What a node does about digests: its release has none, or its configuration says no.
KEEPS, OLDER, OFF = "keeps", "older", "off"


def _has_any(blocks: set[int], span: Span) -> bool:
    return block_of(span[0]) in blocks or block_of(sum(span) - 1) in blocks


class DigestWork:
    """The host and the backing of a node's jobs, and what stands between them and the core."""

    #: No resync read is served from a cache.
    direct = True

    def __init__(self, node: Node, checker: Checker, mode: str, read_check: ReadCheck) -> None:
        self._node = node
        self.checker = checker
        self.mode = mode
        self.place = MemoryPlace()
        self.folder = self.place.create(0)
        self.digests: DigestFile
        self.jobs: VerifyJobs
        self._reader: ResyncReader
        #: The stored results, by node id.
        self._files: dict[int, Results] = {}
        #: A repair's write is reaching the backing, which the checker judges by itself.
        self.is_repairing = False
        #: The disk has no room for a repair, as under a block that it shares with a clone.
        self.refuses_repairs = False
        #: Whether `state_dir` has more free space than the digest file leaves to others.
        self.has_room = True
        #: Whether it has room for a new file of results.
        self.stores_results = True
        self.reads = ReadWork(node, self, ReadCheck.OFF if mode == OLDER else read_check)

    @property
    def disk(self) -> FlawedDisk:
        return cast(FlawedDisk, self._node.data)

    def on_start(self) -> None:
        node, core = self._node, self._node.core
        work, verification, backing = node.work, core.verification, cast(Backing, self)
        self.place.step, self.is_repairing = lambda: None, False
        on_storing = partial(self.checker.on_storing, node)
        self.digests = _CheckedFile(self.folder, lambda: self.has_room, on_storing)
        verification.open(self._files.get(node.node_id, Results()))
        verification.state.read_check = self.reads.mode
        if self.mode != OLDER:
            verification.configure_digests(self.mode == KEEPS)
            if not self.digests.open(core.record.digests_id, core.record.digests_serial):
                self.checker.on_file_lost(node)
                verification.on_digest_file_lost()
        self.place.step = node.effect
        self.jobs = VerifyJobs(self, backing, work.disk, verification.job_done, self._job_failed)
        self._reader = ResyncReader(self, backing, work.disk, self._failed, self.digests.expected)
        work.copy, work.backing.preadv = self._copy, self.preadv
        port = node.client_port
        port._read = partial(self._client_read, partial(type(port)._read, port))
        port._feed = partial(self._fed, partial(type(port)._feed, port))
        port.has_bad_sector = lambda op: bool(self.disk.bad_in(op.offset, op.length))
        if self.has_gateway:
            self._force_rejected_writes()

    def _force_rejected_writes(self) -> None:
        """Carry out a write that the core rejects: the history of forwarded ones knows no error.

        No real primary sends such a write, so the receivers must not refuse it either.
        """
        core, forced = self._node.core, self.checker.forced_blocks
        healer = core.parts.writes.heals.healer
        heal, condemned_parts = healer.heal, core.coverage.condemned_parts

        def on_healed(span: Span, then: Callable[[Verdict], None], verdict: Verdict) -> None:
            if verdict is Verdict.REJECT:
                forced.update((block_of(span[0]), block_of(sum(span) - 1)))
            then(Verdict.PROCEED)

        def refused_parts(offset: int, length: int) -> list[Span]:
            parts = condemned_parts(offset, length)
            return [each for each in parts if not _has_any(forced, each)]

        healer.heal = lambda span, then, **how: heal(span, partial(on_healed, span, then), **how)
        core.coverage.condemned_parts = refused_parts

    def remove_file(self) -> None:
        """Remove the digest file of a node that is down."""
        self.folder.files.pop(FILE_NAME, None)

    @property
    def has_gateway(self) -> bool:
        return self._node.world.dialer is not None

    def _fed(self, feed: Callable[[Op], None], op: Op) -> None:
        if not self.has_gateway:
            self.checker.on_request(self._node, op)
        feed(op)

    def on_turn_ended(self) -> None:
        self._reader.turn_ended()
        self.checker.look(self._node)

    # `verify_jobs.JobHost`.

    def in_thread(self, work, done) -> None:
        node = self._node

        def carry_out() -> None:
            result, failure = None, None
            try:
                result = work()
            except OSError as error:
                failure = error
            node.later(self._delay_s(), lambda: done(result, failure))

        node.later(self._delay_s(), lambda: node.unless_held("reads", carry_out))

    def _delay_s(self) -> float:
        world = self._node.world
        return world.disk_delay_s(self._node) * 20 * world.dice.disks.random() ** 3

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._node.later(delay_s, action)

    def hole_end(self, offset: int) -> int:
        return min(self.disk.hole_end(offset), self.size_bytes)

    def read(self, offset: int, length: int) -> memoryview:
        self.checker.on_read(self._node, offset, length)
        return memoryview(self.disk.seen(offset, length))

    def exempt(self, spans: list[Span]) -> None:
        """The simulated store takes no samples."""

    def keep(self, results: Results, then: Callable[[str], None]) -> None:
        node_id = self._node.node_id

        def store() -> None:
            if self.stores_results:
                self._files[node_id] = results
            then("" if self.stores_results else "no room in the simulated state_dir")

        self._node.later(0.01, store)

    # The backing.

    @property
    def size_bytes(self) -> int:
        return self._node.core.size_bytes

    def next_data(self, offset: int) -> tuple[int, int] | None:
        found = self.disk.next_data(offset)
        return None if found is None or found[0] >= self.size_bytes else found

    def preadv(self, buffers, offset: int) -> None:
        (buffer,) = buffers
        buffer[:] = self.disk.seen(offset, len(buffer))

    def refuse_if_cut_short(self, *, blocking: bool = True) -> None:
        """Nothing truncates a simulated disk."""

    def fileno(self) -> int:
        return -1

    def pwritev(self, buffers, offset: int, *, is_chosen: bool = True) -> None:
        node, (data,) = self._node, buffers
        if self.refuses_repairs or (node.full and not self.disk.is_allocated(offset, len(data))):
            raise OSError(errno.ENOSPC, "no room in the simulated disk")
        for start in range(0, len(data), SECTOR_BYTES):
            sector = bytes(data[start : start + SECTOR_BYTES])
            sector = self.checker.on_repair(node, offset + start, sector, is_chosen=is_chosen)
            node.effect()
            self.is_repairing = True
            try:
                self.disk.write(offset + start, sector)
            finally:
                self.is_repairing = False

    def expect_writes(self, spans) -> None:
        """Saving old content costs a simulated disk no sync."""

    def rewrite(self, data, offset: int) -> None:
        self.pwritev([data], offset, is_chosen=False)

    # `resync_reads.Core`.

    @property
    def maps(self):
        return self._node.core.maps

    @property
    def coverage(self):
        return self._node.core.coverage

    def has_damage(self, offset: int, length: int) -> bool:
        return self._node.core.has_damage(offset, length)

    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None:
        if peer == self._node.peer and self._node.core.state.peers[peer].phase is Phase.SOURCE:
            self._node.note(Event.CHUNK_READ)
        self._node.core.chunk_read(peer, number, hole_end, digests)

    def chunk_damaged(self, peer: str, number: int, data: bytes, spans: list[Span]) -> None:
        self.checker.on_chunk_damaged(self._node, self._node.world.every[peer], spans)
        self._node.core.chunk_damaged(peer, number, data, spans)

    def mend_chunk(self, peer: str, number: int) -> bool:
        core = self._node.core
        if not core.mend_chunk(peer, number):
            self.checker.on_given_up(self._node)
            self.disk.bad.clear()
            core.drop_peer(peer, "the sectors have recovered, and the resync begins anew")
        return True

    def _job_failed(self, reason: str) -> None:
        """Other seeds fail replicas. A sector that can get no digest recovers instead."""
        if "can get no digest" in reason:
            self.checker.on_unprovable(self._node)
            self.disk.bad.clear()
        else:
            self._node.disk_failed(reason)

    def _failed(self, reason: str) -> None:
        self._node.disk_failed(reason)

    def _copy(self, job: CopyJob) -> None:
        node = self._node

        def read() -> None:
            if node.work.applier.orphans:
                # The engine would not even have begun the handshake.
                node.later(node.world.disk_delay_s(node), read)
            elif not node.core.failed:
                self._reader.read([job])

        node.unless_held("reads", read)

    def on_sending(self, job: SendJob, peer: str) -> SendJob:
        """Return the frame as `PeerPort` is to send it."""
        node, (kind, seq, offset, length, generation, flags, source) = self._node, send_fields(job)
        self.checker.reached["results sent"] += kind == Type.VERIFY_STATE
        if kind != Type.RESYNC_WRITE:
            return job
        data = source if isinstance(source, bytes) else self._reader.take(source, [])
        target = node.world.every[peer]
        node.work.ready[0] = self.checker.on_sent(node, target, offset, bytes(data))
        return SendJob(kind, seq, offset, length, generation, flags, 0)

    # A client's read, as `Reader` serves it.

    def on_plain_read(self, op: Op) -> None:
        """The lane answers a read with what the disk has shown."""
        listed = self.checker.listed_flaws(self._node)
        self.checker.on_client_read(self._node, op, listed, Fetched())

    def _client_read(self, answer: Callable[..., None], op: Op, before: bytearray) -> None:
        node, port = self._node, self._node.client_port
        core, listed = node.core, self.checker.listed_flaws(node)

        def read(fetched: Fetched) -> None:
            if op not in port._in_flight:
                return
            if fetched.is_interrupted or (fetched is not plain and not core.serving):
                core.client_read(op)
            elif not fetched.lost and self.reads.defers(op):
                return
            elif fetched.lost and self.disk.bad_in(op.offset, op.length):
                answer(op, before)  # with an error
            elif bad := self.disk.bad_in(op.offset, op.length):
                if not core.mend_read(op, op.offset, op.length):
                    self.checker.on_given_up(node)
                    self.disk.bad -= bad  # other seeds fail the replica
                    read(fetched)
            elif fetched.lost:
                answer(op, before)  # with an error
            elif (verdict := self.reads.judge(op, fetched)) is not Answer.WAIT:
                if verdict is Answer.SERVE:
                    self.checker.on_client_read(node, op, listed, fetched)
                answer(op, before)

        def on_fetched(fetched: Fetched) -> None:
            self.checker.on_fetched(node, fetched)
            for place in self.reads.excused(listed):
                del listed[place]
            node.later(0.0, lambda: read(fetched))

        plain = Fetched()
        if not (core.damaged and core.verification.fetch_damaged(op.offset, op.length, on_fetched)):
            read(plain)


class _CheckedFile(DigestFile):
    def __init__(
        self,
        folder: MemoryFolder,
        has_room: Callable[[], bool],
        on_storing: Callable[[StoreDigests], None],
    ) -> None:
        super().__init__(folder, FILE_NAME, has_room)
        self._on_storing = on_storing

    def store(self, job: StoreDigests) -> None:
        self._on_storing(job)
        super().store(job)
