"""Silent damage to the replicas, and the checkers of verify and repair.

Damage is a mark on a sector, which only a verify's reads see: a flipped sector reads inverted, and
a bad one cannot be read. The disk's image stays right, so all other checkers still hold. Only a
repair removes a mark. Damage therefore also lasts in the areas that clients write all the time.

A repair's data goes to the image, without the inversion. So a correct repair between replicas in
sync changes marks only.
"""

from __future__ import annotations

import enum
import errno
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, cast

from repl.core.handshake.decision import Action
from repl.core.model.differences import BLOCK_BYTES
from repl.core.model.outbox import ApplyJob, Commit
from repl.core.model.states import Phase
from repl.core.model.verify_results import Results
from repl.core.wire import Type
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath.verify_jobs import VerifyJobs
from tests.sim.disk import SECTOR_BYTES
from tests.sim.jobs import apply_fields
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

_INVERTED = bytes(range(255, -1, -1))


class Mark(enum.Enum):
    FLIPPED = "flipped"
    BAD = "unreadable"


class Damage:
    """The damage in one world. It also runs the verify jobs of all nodes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._disks = {name: _Disk(self, node) for name, node in world.every.items()}
        #: The blocks that were ever damaged, and since when each has differed without a break.
        self._damaged: set[int] = set()
        self._differs_since_s: dict[int, int] = {}
        #: The first results that were seen of each run.
        self._first: dict[int, Results] = {}
        #: The stored results, by node id.
        self.files: dict[int, Results] = {}
        #: How long the commit before a repair may take.
        self.preparation_s = (0.002, 0.02, 0.02, 0.3, 2.5)
        #: Both nodes have stored a list that no client writes to.
        self.guards_listed = False
        #: The target of a resync has every acknowledged write, so it must keep its listed blocks.
        self.must_spare = False
        self._is_source: dict[tuple[str, str], bool] = {}
        world.on_apply.append(self._check_listed)
        world.on_change += [partial(self._even_out, node) for node in world.every.values()]
        world.on_start.append(lambda node: self._disks[node.name].on_start())
        world.on_verify_jobs = lambda node, jobs: self._disks[node.name].jobs.carry_out(jobs)

    def plant(self, node: Node, place: int, mark: Mark) -> None:
        """Damage a sector."""
        self._disks[node.name].set_mark(place, mark)
        self._damaged.add(_block_of(place))
        self.on_marks_changed()

    @property
    def _replicas(self) -> list[_Disk]:
        return [self._disks[name] for name in self._world.replicas]

    def marks(self, node: Node) -> dict[int, Mark]:
        return self._disks[node.name].marks

    def differing(self, *, durably: bool = False) -> set[int]:
        """The blocks with a sector that differs; with `durably`, also after a loss of power."""
        places: set[int] = set()
        for one, other in pairwise(self._replicas):
            places |= one.flipped() ^ other.flipped()
            if durably:
                places |= one.flipped(durable=True) ^ other.flipped(durable=True)
        return {_block_of(place) for place in places}

    def unreadable(self) -> set[int]:
        """The blocks that no node can read."""
        first, *others = (
            {_block_of(place) for place, mark in disk.marks.items() if mark is Mark.BAD}
            for disk in self._replicas
        )
        return first.intersection(*others)

    def on_marks_changed(self) -> None:
        now_s, known = self._world.clock.wall_clock_s, self._differs_since_s
        self._differs_since_s = {b: known.get(b, now_s) for b in self.differing(durably=True)}

    def _excuse_removed_replica(self) -> None:
        """While the volume has shrunk to a pair, no run has to know where the third one differs."""
        for node in self._world.every.values():
            if node.running and node.core.state.third is None:
                one, other = self._disks[node.name], self._disks[node.peer]
                places = one.flipped(durable=True) ^ other.flipped(durable=True)
                for block in self._differs_since_s.keys() - map(_block_of, places):
                    self._differs_since_s[block] = self._world.clock.wall_clock_s

    def _check_listed(self, target: Node, jobs: list[ApplyJob]) -> None:
        """A resync touches a listed block only if it must, and after an undo began."""
        if not self.guards_listed:
            return
        ranges = target.core.state.listed
        is_whole = target.core.state.peers[target.peer].decision.action is Action.FULL_TARGET
        # After a crash, a source cannot tell the writes that its extra node lacks from its intents.
        is_extra = self._world.is_spare(target) or target.core.record.is_follower
        must_spare = self.must_spare and not is_extra
        may_overwrite = is_whole or (target.keeps_version and not must_spare)
        if may_overwrite:
            return
        for _peer, kind, _seq, offset, length, _flags, _payload in map(apply_fields, jobs):
            for start, end, _ in () if kind in (Type.WRITE, Type.ZERO) else ranges:
                if start < offset + length and offset < end:
                    text = f"{kind.name} covers the listed byte {max(start, offset)}"
                    raise Violation(Rule.LISTED, f"{target.name}: {text}")

    def _even_out(self, source: Node) -> None:
        """Make the images equal where a resync has just begun to spare a listed block.

        They may differ there by writes that need not survive. The other checkers compare images,
        and the marks keep the difference itself.
        """
        if not source.running:
            self._is_source = {k: v for k, v in self._is_source.items() if k[0] != source.name}
            return
        for peer in source.core.state.others():
            # A pair's peer can change in a move, which begins no resync.
            link = source.name, peer.name if self._world.trio else ""
            was_source = self._is_source.get(link)
            self._is_source[link] = peer.phase is Phase.SOURCE
            # Later on, a mirrored write may be in flight without a dirty bit.
            if self._is_source[link] and not was_source and peer.missed.is_all:
                self._even_out_spared(source, self._world.every[peer.name])

    def _even_out_spared(self, source: Node, target: Node) -> None:
        dirty = source.core.maps.dirty[target.name]
        size_bytes = dirty.size_bytes
        spared = source.core.state.listed
        # The start of an extra node's resync is noticed late, so mirrored writes may be in flight.
        (peer,) = (each for each in source.core.state.others() if each.name == target.name)
        mirrored = [(offset, offset + length) for _, offset, length in peer.recent]
        for start, end, _ in spared:
            start, end = start >> dirty.block_shift, -(-min(end, size_bytes) >> dirty.block_shift)
            for at in (n << dirty.block_shift for n in range(start, end) if not dirty.is_set(n)):
                block = slice(at, min(at + (1 << dirty.block_shift), size_bytes))
                if any(first < block.stop and at < last for first, last in mirrored):
                    continue
                if source.data.image[block] != target.data.image[block]:
                    what = f"{target.name} is spared"
                    if not target.is_tampered:  # the block stays listed, whatever it holds
                        source.ledger.check(target.data.image[block], what, at)
                    target.data.overwrite_durably(at, bytes(source.data.image[block]))
                    target.data.allocated[at // BLOCK_BYTES] = 1
                    for blocks in (target.evened_out, target.ambiguous):
                        blocks.update(range(at, block.stop, BLOCK_BYTES))

    # covers: drbd/verify
    def check(self, node: Node, results: Results) -> None:
        """Results list no block that was never damaged, and lack none that they must know."""
        listed, run = blocks_of(results), results.run
        if false := listed - self._damaged:
            text = f"{node.name} lists byte {min(false)}, where the replicas were always equal"
            raise Violation(Rule.FALSE_DIFFERENCE, text)
        if run is None:
            return
        first = self._first.setdefault(run.id, results)
        if results.number > first.number:
            self._differs_since_s.clear()  # a full resync has begun, which would end real damage
        self.on_marks_changed()
        if self._world.trio is not None:
            self._excuse_removed_replica()
        known = blocks_of(first)
        compared_end = min(run.cursor, run.left_out_from) if run.left_out else run.cursor
        for block, since_s in self._differs_since_s.items():
            is_passed = not run.source_id and run.start <= block < compared_end
            if since_s < run.started_s and (is_passed or block in known) and block not in listed:
                text = f"{node.name} does not list byte {block}, which differs: {run}"
                raise Violation(Rule.MISSED_DIFFERENCE, text)


def targets_of(node: Node) -> list[Node]:
    """The other replicas to which this node is sending a resync."""
    others = node.core.state.others()
    return [node.world.every[peer.name] for peer in others if peer.phase is Phase.SOURCE]


def blocks_of(results: Results) -> set[int]:
    """The offsets of the listed blocks."""
    return {at for start, end, _ in results.differences for at in range(start, end, BLOCK_BYTES)}


def _block_of(place: int) -> int:
    return place - place % BLOCK_BYTES


class _Disk:
    """One node's data disk as its verify jobs see it: their `Host` and their backing."""

    def __init__(self, damage: Damage, node: Node) -> None:
        self._damage = damage
        self._node = node
        self.marks: dict[int, Mark] = {}
        #: For each repaired sector: the version that the repair wrote, and the mark before it.
        self._before: dict[int, tuple[bytes, Mark | None]] = {}
        self.jobs: VerifyJobs
        lose_power = node.data.lose_power

        def lose_repairs(*arguments, **options) -> None:
            self.marks, self._before = self._durable_marks(), {}
            lose_power(*arguments, **options)

        node.data.lose_power = lose_repairs

    def on_start(self) -> None:
        node, verification = self._node, self._node.core.verification
        backing, done = cast(Backing, self), verification.job_done
        self.jobs = VerifyJobs(self, backing, node.work.disk, done, node.disk_failed)
        verification.open(self._damage.files.get(node.node_id, Results()))
        verification.configure_digests(False)
        self._is_preparing, self._exempt_spans = False, 0
        commit_step = node.work._commit_step

        def slow_step(commit: Commit, steps: list, index: int) -> None:
            """The commit before a repair also starts an undo, which may take long."""
            step = partial(commit_step, commit, steps, index)
            if index == 0 and self._is_preparing:
                self._is_preparing = False
                delay_s = node.world.dice.disks.choice(self._damage.preparation_s)
                node.later(delay_s, lambda: node.unless_held("commits", step))
            else:
                step()

        node.work._commit_step = slow_step

    def set_mark(self, place: int, mark: Mark | None) -> None:
        self._before.pop(place, None)
        self.marks.pop(place, None)
        if mark is not None:
            self.marks[place] = mark

    def flipped(self, *, durable: bool = False) -> set[int]:
        marks = self._durable_marks() if durable else self.marks
        return {place for place, mark in marks.items() if mark is Mark.FLIPPED}

    def _durable_marks(self) -> dict[int, Mark]:
        unsynced = self._node.data._unsynced
        before = {
            place: mark
            for place, (written, mark) in self._before.items()
            if any(version is written for version in unsynced.get(place, ())[1:])
        }
        return {place: mark for place, mark in (self.marks | before).items() if mark is not None}

    # The host.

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
        marked = [max(offset, _block_of(place)) for place in self.marks if place >= offset]
        return min([self._node.data.hole_end(offset), *marked])

    def read(self, offset: int, length: int) -> memoryview:
        try:
            data = bytearray(self._node.data.pread(offset, length))
        except OSError as error:
            raise OSError(errno.ENXIO, "the whole disk is gone") from error
        for place, mark in self.marks.items():
            if offset <= place < offset + length:
                if mark is Mark.BAD:
                    raise OSError(errno.EIO, "a bad sector")
                sector = slice(place - offset, place - offset + SECTOR_BYTES)
                data[sector] = data[sector].translate(_INVERTED)
        return memoryview(data)

    def exempt(self, spans) -> None:
        self._is_preparing |= len(spans) > self._exempt_spans
        self._exempt_spans = len(spans)

    def keep(self, results: Results, then) -> None:
        node, node_id = self._node, self._node.node_id
        self._damage.check(node, results)

        def store() -> None:
            self._damage.files[node_id] = results
            then("")

        node.later(0.01, store)

    # The backing.

    def pwritev(self, buffers, offset: int) -> None:
        node, (data,) = self._node, buffers
        if node.full and not node.data.is_allocated(offset, len(data)):
            raise OSError(errno.ENOSPC, "no room in the simulated disk")
        for place in range(offset, offset + len(data), SECTOR_BYTES):
            sector = bytes(data[place - offset : place - offset + SECTOR_BYTES])
            is_flipped = sector[7] == 0xFF  # the top byte of a version
            sector = sector.translate(_INVERTED) if is_flipped else sector
            if sector != node.data.image[place : place + SECTOR_BYTES]:
                self._check_change(place, sector)
            node.effect()
            durable = self._durable_marks().get(place)
            node.data.write(place, sector)
            self.set_mark(place, Mark.FLIPPED if is_flipped else None)
            self._before[place] = node.data._unsynced[place][-1], durable
        self._damage.on_marks_changed()

    def _check_change(self, place: int, sector: bytes) -> None:
        """Only a resync's target may supply other data: it can lack writes that need not last."""
        node = self._node
        if all(sector != each.data.image[place:][:SECTOR_BYTES] for each in targets_of(node)):
            raise Violation(Rule.REPAIR, f"{node.name}: a repair undoes a write at {place}")
        try:
            node.ledger.check(sector, f"the read repair on {node.name}", place)
        except Violation as lost:
            raise Violation(Rule.REPAIR, f"a repair undoes a write: {lost}") from lost

    def expect_writes(self, spans) -> None:
        """Saving old content costs a simulated disk no sync."""

    def rewrite(self, data, offset: int) -> None:
        self.pwritev([data], offset)
        # A mend that is lost leaves a bad sector, which no results have to list.
        for place in range(offset, offset + len(data), SECTOR_BYTES):
            del self._before[place]
        self._damage.on_marks_changed()
