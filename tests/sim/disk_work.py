"""What a simulated node's disks do: commits step by step, syncs, copy reads, writes and applies.

A commit is carried out as its single writes and syncs, so that a crash may come between any two.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import Done, IoThreads
from repl.core.model.coverage import Cover
from repl.core.model.outbox import ApplyJob, Commit, CopyJob, DiskJob, MapName
from repl.core.model.pins import PIN_BYTES, Trust
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import Expected
from repl.disk.replica.metadata.commit import Loaded, Metadata
from repl.disk.replica.metadata.format import Layout, Samples
from repl.disk.replica.pins import PinnedBlocks
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.peer_writes import Applier, digests_of
from tests.sim import growth_work
from tests.sim.cells import Event
from tests.sim.commit_thread import Committer
from tests.sim.disk import SECTOR_BYTES, Operation, SectorDisk, SyncMark
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    import asyncio

    from tests.sim.node import Node

_ZEROES = bytes(SECTOR_BYTES)


def metadata_disk(size_bytes: int) -> SectorDisk:
    """Return an empty metadata file for a volume of this size."""
    return SectorDisk(-(-Layout.for_volume(size_bytes).file_bytes // SECTOR_BYTES) * SECTOR_BYTES)


Read = Callable[[int, int], bytes | bytearray]


def _pinned_blocks(read: Read, metadata: Metadata) -> PinnedBlocks:
    def read_block(offset: int) -> bytes | None:
        try:
            length = min(PIN_BYTES, metadata.record.size_bytes - offset)
            return bytes(read(offset, length)).ljust(PIN_BYTES, b"\0")
        except OSError:
            return None

    return PinnedBlocks(read_block, metadata.samples)


def judge_backing(node: Node, loaded: Loaded, read: Read) -> Trust:
    """Check a backing against its pins, as a start does. Only a tampered one may fail."""
    pins, is_marked = _pinned_blocks(read, loaded.metadata), loaded.maps.intents.count > 0
    trust, why = pins.check(is_marked=is_marked, has_other_proof=False)
    if trust is Trust.REFUTED and not node.evened_out.isdisjoint(pins.table):
        # The simulator itself has changed those blocks, so only the other pins are evidence.
        rest, _why = pins.check(is_marked=is_marked, has_other_proof=False, damaged=node.evened_out)
        if not (node.is_tampered and rest is Trust.REFUTED):
            return Trust.DATED
    if trust is Trust.REFUTED and not node.is_tampered:
        raise Violation(Rule.IDENTITY, f"the right backing of {node.name} is refuted: {why}")
    # The real engine seals its samples at a clean close.
    return Trust.PROVEN if loaded.record.clean and trust is not Trust.REFUTED else trust


class _Recorder:
    """Takes the steps of a commit, so that they can be carried out one by one."""

    def __init__(self) -> None:
        self.steps: list[tuple[int, bytes] | None] = []

    def pread(self, offset: int, length: int) -> bytes:
        raise AssertionError("a commit reads nothing")

    def pwrite(self, offset: int, data: bytes) -> None:
        self.steps.append((offset, data))

    def sync(self) -> None:
        self.steps.append(None)


class _Backing:
    """The data disk as the real `Applier` sees it; every write is held against the law."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def preadv(self, buffers: list[bytearray], offset: int) -> None:
        (buffer,) = buffers
        buffer[:] = self._node.data.pread(offset, len(buffer))

    def end_reads(self) -> None:
        """Nothing truncates a simulated disk."""

    def next_data(self, offset: int) -> tuple[int, int] | None:
        return self._node.data.next_data(offset)

    def sync(self) -> SyncMark:
        """Begin a sync, which covers what has landed by now. `DiskWork` ends it."""
        return self._node.data.begin_sync()

    def read_back_at_sync(self, offset: int, length: int) -> None:
        """A simulated disk can read whatever it has synced."""

    def _take_room(self, offset: int, length: int) -> None:
        """On a full disk only blocks that exist can be written."""
        if self._node.full and not self._node.data.is_allocated(offset, length):
            if not self._node.core.state.full:
                # What finds no room and is tried again is no new event.
                self._node.note(Event.DISK_FULL)
            raise OSError(errno.ENOSPC, "no room in the simulated disk")

    def probe_space(self, offset: int, length: int) -> None:
        self._take_room(offset, length)

    def pwrite(self, buffer: bytes, offset: int) -> None:
        self.pwritev([buffer], offset)

    def pwritev(self, buffers: list[bytes], offset: int) -> None:
        for buffer in buffers:
            self._take_room(offset, len(buffer))
            self._node.effect()
            self._node.laws.data_written(offset, len(buffer))
            self._node.data.write(offset, buffer)
            offset += len(buffer)

    def punch(self, offset: int, length: int) -> None:
        self._zero(offset, length, punch=True)

    def zero(self, offset: int, length: int) -> None:
        self._zero(offset, length, punch=False)

    def _zero(self, offset: int, length: int, *, punch: bool) -> None:
        if not punch:
            self._take_room(offset, length)
        self._node.effect()
        for place in range(offset, offset + length, SECTOR_BYTES):
            if not punch or self._node.data.image[place : place + SECTOR_BYTES] != _ZEROES:
                self._node.laws.data_written(place, SECTOR_BYTES)
        self._node.data.zero(offset, length, punch=punch)


class _Threads:
    """Where the real queue's operations run. Each takes effect at one random moment, and is
    reported at a later one, so that they overtake each other. A script can hold those of `kind`."""

    def __init__(self, node: Node, kind: str, slowness: float) -> None:
        self._node = node
        self._kind = kind
        self._slowness = slowness

    def run(self, work: Callable[[], object], *, done: Done[object]) -> None:
        node = self._node

        def carry_out() -> None:
            result, failure = None, None
            try:
                result = work()
            except OSError as error:
                failure = error
            node.later(self._delay_s(), lambda: done(result, failure))

        delay_s = self._delay_s() + node.health.delay_s
        node.later(delay_s, lambda: node.unless_held(self._kind, carry_out))

    def _delay_s(self) -> float:
        """Usually next to nothing, and now and then several times a sync's."""
        world = self._node.world
        return world.disk_delay_s(self._node) * self._slowness * world.dice.disks.random() ** 4


class DiskWork:
    """One process's work on its two disks; dies with the process."""

    def __init__(self, node: Node, volume: Volume, metadata: Metadata, trust: Trust) -> None:
        self._node = node
        self._metadata = metadata
        self._pins = _pinned_blocks(lambda at, n: node.data.pread(at, n), metadata)
        if trust is Trust.REFUTED:
            self._pins.forget()
        self.backing = _Backing(node)
        backing = cast(Backing, self.backing)
        direct = node.world.dice.disks.random() < 0.5
        sector_bytes = 4096 if direct else 1
        if node.lane_habits is not None:
            direct = True
            sector_bytes = node.lane_habits.sector_bytes
        self.disk = DiskQueue(
            cast("asyncio.AbstractEventLoop", None),
            backing,
            sector_bytes,
            None,
            cast(IoThreads, _Threads(node, "transfers", 4)),
            node.in_turn,
        )
        self.is_direct = direct
        self.committer = Committer(node)
        cached = None if direct else CachedWrites(self.disk.order, lambda: node.world.clock.now_s)
        self.applier = Applier(volume, backing, self.disk, cached, node.disk_failed, self._expected)
        #: Number of a sync that waits until the frames before it are started, or 0.
        self._sync_waiting = 0
        background = cast(IoThreads, _Threads(node, "zeroings", 4))
        self.writer = ClientWriter(volume, backing, self.disk, cached, background, node.disk_failed)
        #: Only what writes made hot was under an intent when the last commit began.
        self._bounded = False
        self._doublings = 0
        intents = volume.maps.intents
        self._intent_pages = {
            page_no: int.from_bytes(intents.page(page_no), "little")
            for page_no in intents.set_pages()
        }
        #: Chunks that were read for a resync and are not sent yet.
        self.ready: dict[int, bytes] = {}

    def _expected(self, cover: Cover) -> Expected:
        work = self._node.digests
        if work is None:
            return Expected(cover.offset, cover.length, b"", 0, {})
        return work.digests.expected(cover)

    # Metadata.

    def commit(self, commit: Commit) -> None:
        """Begin a commit."""
        if commit.record and commit.record.size_bytes != self._metadata.record.size_bytes:
            self._commit_new_size(commit, commit.record)
            return
        self._check_cleared_intents(commit)
        prepared = self._metadata.prepare(commit, self._samples(commit))
        recorder = _Recorder()
        file, self._metadata._file = self._metadata._file, recorder
        self._metadata.carry_out(prepared)
        self._metadata._file = file
        if commit.record is not None:
            self._record_begins(commit.record)
        self._node.laws.commit_begins(commit)
        core = self._node.core
        bounded = core.is_primary and not core.state.intents.suspect.count
        if bounded and self._bounded:
            # The stored intents may have the width of the last commit, if that one took long.
            doublings = max(core.state.intents.doublings, self._doublings)
            self._node.laws.check_bound(core.state.intents.limit, doublings)
        self._bounded, self._doublings = bounded, core.state.intents.doublings
        self._commit_step(commit, recorder.steps, 0)

    def _samples(self, commit: Commit) -> Samples:
        if commit.pins is not None:
            self._pins.take(commit.pins)
        return self._pins.into(self._metadata.samples)

    def _record_begins(self, record: VolumeRecord) -> None:
        self._node.world.lines.mark_begins(self._node, record)
        if record.everything_suspect and not self._node.core.failed:
            self._node.world.claim_given_up(self._node)

    def _commit_new_size(self, commit: Commit, record: VolumeRecord) -> None:
        """Write a new metadata file, which takes the old one's name a little later."""
        node, intents = self._node, self._node.core.maps.intents
        successor = metadata_disk(record.size_bytes)
        self._metadata.carry_out_in(
            successor, self._metadata.prepare(commit, self._samples(commit))
        )
        self._record_begins(record)
        self._bounded = False
        self._intent_pages = {
            page.page_no: int.from_bytes(page.bits, "little")
            for page in commit.pages
            if page.map is MapName.INTENTS
        }

        def rename() -> None:
            if node.meta.failing:
                node.metadata_failed(OSError(errno.EIO, "the disk does not write"))
                return
            node.effect()
            node.meta = successor
            growth_work.show_new_space(node, record.size_bytes)
            node.effect()
            for look in node.world.on_record:
                look()
            node.later(0.0, stored)

        def stored() -> None:
            node.laws.resized(intents)
            self._committed(commit)

        delay_s = node.world.disk_delay_s(node) * 4
        node.later(delay_s, lambda: node.unless_held("commits", rename))

    def _check_cleared_intents(self, commit: Commit) -> None:
        """The engine samples what a commit takes out of the intents, so that must be durable."""
        node, intents = self._node, self._node.core.maps.intents
        for page in commit.pages:
            if page.map is not MapName.INTENTS:
                continue
            bits = int.from_bytes(page.bits, "little")
            cleared = self._intent_pages.get(page.page_no, 0) & ~bits
            self._intent_pages[page.page_no] = bits
            for place in node.data.unsynced_places if cleared else ():
                bit = (place >> intents.block_shift) - page.page_no * intents.page_bytes * 8
                if bit >= 0 and cleared >> bit & 1:
                    text = f"{node.name} clears the intent over {place}, which is not durable"
                    raise Violation(Rule.DIRTY, text)

    def _commit_step(
        self, commit: Commit, steps: list[tuple[int, bytes] | None], index: int
    ) -> None:
        node = self._node
        delay_s = node.world.disk_delay_s(node)
        # The checkers of a record look at the core, which must have caught up for that.
        later = node.beside_lane if commit.record is None else node.later
        if index < len(steps):
            step = lambda: self._commit_do(commit, steps, index)  # noqa: E731
            later(delay_s, lambda: node.unless_held("commits", step))
        else:
            later(0.0, lambda: self._committed(commit))

    def _commit_do(self, commit: Commit, steps: list[tuple[int, bytes] | None], index: int) -> None:
        step, meta = steps[index], self._node.meta
        try:
            if step is None:
                meta.sync()
                self._node.effect()
            else:
                offset, data = step
                for start in range(0, len(data), SECTOR_BYTES):
                    meta.pwrite(offset + start, data[start : start + SECTOR_BYTES])
                    self._node.effect()
        except OSError as error:
            self._node.metadata_failed(error)
            return
        if commit.record is not None:
            for look in self._node.world.on_record:
                look()
        self._commit_step(commit, steps, index + 1)

    def _committed(self, commit: Commit) -> None:
        node = self._node
        before = node.laws.record
        node.laws.commit_done(commit)
        after = node.laws.record
        node.world.lines.stored(node, before, after)
        node.world.exactness.on_stored(node)
        if node.snapshots is not None and before.lineage and after.lineage:
            node.world.snapshots.on_stored(node, before.generation.rollback_to)
        if after.lineage and (not before.lineage or before.generation != after.generation):
            generation = after.generation
            if generation.id in {entry.id for entry in before.lineage}:
                pass  # its mark, or a way back to it: nothing new has to be durable for that
            elif generation.members == (after.node_id,):
                if not (node.world.superseded(node) or node.world.only_continues(node)):
                    node.ledger.went_alone(node.name)
                    node.world.check_durable(node)
            elif node.core.state.peers[node.peer].phase is Phase.JOINING:
                node.ledger.durable_everywhere(node.ledger.moment)
                node.world.check_durable(node, node.world.other(node))
            node.say(
                f"stored generation {generation.counter} ({generation.id & 0xFFFF:04x}) "
                f"{sorted(node.world.names_of(generation.members))} {generation.origin.value}"
                f"{' answered' if generation.answered else ''}",
            )
        node.step("commits its bitmaps" if commit.record is None else "commits its record")
        node.note(Event.METADATA_DONE)
        self.committer.report(commit.number, self._pins.table)

    # The backing.

    def write(self, jobs: list[DiskJob]) -> None:
        """The clients' writes of a turn."""
        self.writer.write(jobs)

    @property
    def applier_busy(self) -> bool:
        """Whether frames wait to be applied, and their payloads with them."""
        return self.applier.busy

    def discard(self, peer: str) -> None:
        """The connection ended: what was not applied of it never will be."""
        self.applier.discard(peer)

    def sync(self, number: int) -> None:
        """Make what was given until now durable, once it is applied."""
        self._sync_waiting = number
        self.applier.sync_asked()

    def start_sync(self) -> None:
        """At a turn's end: begin the sync that was asked for, if nothing of before is missing."""
        if self._sync_waiting and not self.applier.sync_waits:
            number, self._sync_waiting = self._sync_waiting, 0
            self.queue_sync(number)

    def queue_sync(self, number: int) -> None:
        self.disk.sync(self._on_sync_begun, number)

    def watch(self, volume: Volume) -> None:
        """As the engine does before each tick."""
        volume.fitness.watch_disk(self.disk.running(), self.disk.ended)

    def look_for_room(self) -> None:
        """As the engine does at its ticks."""
        if self.writer.starved:
            self.writer.retry()
        if self.applier.starved:
            self.applier.probe()

    def let_go(self) -> None:
        """As the engine does at the end of a turn: writes of a primary that is none any more."""
        if self.writer.starved and not self._node.core.is_primary:
            self.writer.let_go()

    def apply(self, jobs: list[ApplyJob]) -> None:
        """A peer's frames."""
        self.applier.apply(jobs)

    def copy(self, job: CopyJob) -> None:
        """Read a chunk for a resync, a little later."""
        number, offset, length, digest, peer = job
        node = self._node

        def read() -> None:
            if self.applier.orphans:
                # The engine would not even have begun the handshake.
                node.later(node.world.disk_delay_s(node), read)
                return
            digests: bytes | None = None
            hole_end = node.data.hole_end(offset)
            if hole_end < offset + length:
                hole_end = 0
                try:
                    data = node.data.pread(offset, length)
                except OSError as error:
                    node.disk_failed(f"read for a resync: {error}")
                    return
                if not self.is_chunk_readable(job):
                    return
                if digest:
                    digests = digests_of(bytearray(data), 1 << node.core.maps.remaining.block_shift)
                else:
                    self.ready[number] = data
            told = lambda: report(hole_end, digests)  # noqa: E731
            node.later(node.world.disk_delay_s(node), lambda: node.unless_held("reads", told))

        def report(hole_end: int, digests: bytes | None) -> None:
            if peer == node.peer and node.core.state.peers[peer].phase is Phase.SOURCE:
                # A late answer to an earlier connection is no event.
                node.note(Event.CHUNK_READ)
            node.core.chunk_read(peer, number, hole_end, digests)
            node.later(0.0, lambda: self._forget_chunk(number))

        node.later(node.world.disk_delay_s(node), read)

    def is_chunk_readable(self, job: CopyJob) -> bool:
        """Seeds with bad sectors replace this, and report the error to the core themselves."""
        return True

    def _forget_chunk(self, number: int) -> None:
        self.ready.pop(number, None)

    def _on_sync_begun(self, io: Io) -> None:
        node, number, mark = self._node, cast(int, io.context), cast(SyncMark, io.result)

        def done() -> None:
            try:
                node.data.check(Operation.SYNC)
            except OSError:
                node.sync_failed()
                return
            node.data.end_sync(mark)
            node.effect()
            node.note(Event.SYNC_DONE)
            node.core.sync_done(number)

        delay_s = node.world.disk_delay_s(node) * 3
        node.later(delay_s, lambda: node.unless_held("syncs", done))
