"""One node's area in memory, driven as the core drives it, beside a model of what it must hold."""

import itertools
import random
from collections import deque
from dataclasses import dataclass

import pytest

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.record import Bitmaps
from repl.core.model.snapshot_index import IMAGE, OPERATOR, Snapshot
from repl.disk.delta.format import BLOCK_BYTES, PAGE_BLOCKS, ZERO_BLOCK
from repl.disk.replica.snapshots import reading, records
from repl.disk.replica.snapshots.area import Area, read_blocks
from tests.sim.snapshots.memory_folder import MemoryPlace

AREA_ID = 0x1122334455667788
#: It ends within a block, in the second page of the index.
SIZE_BYTES = (PAGE_BLOCKS + 100) * BLOCK_BYTES + 1536
GROWN_BYTES = (2 * PAGE_BLOCKS + 2) * BLOCK_BYTES + 512
#: Random writes go to runs of `RUN_BLOCKS` from these blocks on: across each page's and size's end.
RUNS = (0, 100, PAGE_BLOCKS - 3, PAGE_BLOCKS + 97, 2 * PAGE_BLOCKS - 3)
RUN_BLOCKS = 6
NO_LIMIT = 1 << 40


def seeds(quick, total):
    """Return `total` seeds as parameters. All but the first `quick` ones are slow."""
    return [pytest.param(n, marks=pytest.mark.slow if n >= quick else ()) for n in range(total)]


@dataclass
class Content:
    """A sparse image. A block that `blocks` lacks is a hole."""

    size_bytes: int
    blocks: dict[int, bytes]

    def copy(self):
        return Content(self.size_bytes, dict(self.blocks))

    def read(self, offset, length):
        numbers = range(offset // BLOCK_BYTES, -(-(offset + length) // BLOCK_BYTES))
        whole = b"".join([self.blocks.get(number, ZERO_BLOCK) for number in numbers])
        return whole[offset % BLOCK_BYTES :][:length]

    def write(self, offset, data):
        first = offset // BLOCK_BYTES
        before = self.read(first * BLOCK_BYTES, offset % BLOCK_BYTES)
        whole = before + data + self.read(offset + len(data), -(offset + len(data)) % BLOCK_BYTES)
        for at in range(0, len(whole), BLOCK_BYTES):
            self.blocks[first + at // BLOCK_BYTES] = whole[at : at + BLOCK_BYTES]

    def zero(self, offset, length):
        for number in list(self.blocks):
            start = max(offset, number * BLOCK_BYTES)
            end = min(offset + length, (number + 1) * BLOCK_BYTES)
            if end - start == BLOCK_BYTES:
                del self.blocks[number]
            elif start < end:
                self.write(start, bytes(end - start))

    def differing(self, other):
        """Return the offsets of the blocks that differ within both sizes."""
        end = min(self.size_bytes, other.size_bytes)
        starts = sorted(number * BLOCK_BYTES for number in {*self.blocks, *other.blocks})
        spans = [(at, min(BLOCK_BYTES, end - at)) for at in starts if at < end]
        return [span[0] for span in spans if self.read(*span) != other.read(*span)]


class Backing(Content):
    """An `Image`."""

    def preadv(self, buffers, offset):
        (buffer,) = buffers
        assert offset + len(buffer) <= self.size_bytes
        buffer[:] = self.read(offset, len(buffer))

    def read_again(self, offset, length):
        return bytes(self.read(offset, min(length, self.size_bytes - offset)))

    def end_reads(self):
        pass

    def next_data(self, offset):
        first = min((n for n in self.blocks if n >= offset // BLOCK_BYTES), default=None)
        if first is None or offset >= self.size_bytes:
            return None
        end = next(n for n in itertools.count(first) if n not in self.blocks)
        return max(offset, first * BLOCK_BYTES), min(end * BLOCK_BYTES, self.size_bytes)


class Node:
    """An area with its backing and its part of the volume's metadata."""

    def __init__(self, seed=0, content=None, place=None):
        self.dice = random.Random(seed)
        self.place = place or MemoryPlace()
        self.backing = Backing(SIZE_BYTES, {})
        if content is None:
            for first in RUNS[:-1]:
                self.backing.write(first * BLOCK_BYTES, self.dice.randbytes(3 * BLOCK_BYTES + 1536))
        else:
            self.backing = Backing(content.size_bytes, dict(content.blocks))
        self._synced = self.backing.copy()
        #: The volume record's serial and length. None while it names no area.
        self.recorded = None
        self.changed = Bitmaps.empty(self.backing.size_bytes, ()).changed
        self.area = Area(self.place, AREA_ID, self.backing)
        self.area.bytes_max = NO_LIMIT
        #: By id, each snapshot that was ever begun.
        self.snapshots: dict[int, Snapshot] = {}
        self.contents: dict[int, Content] = {}
        #: The snapshots that must be there, and those that must not.
        self.counted: set[int] = set()
        self.gone: set[int] = set()
        #: (id, damage) for each snapshot that the area has reported as given up.
        self.given_up: list[tuple[int, str]] = []

    @property
    def index(self):
        return self.area.view.index

    @property
    def held(self):
        """The ids, oldest first."""
        return [each.id for each in self.index.snapshots]

    @property
    def files(self):
        return self.place.folders[AREA_ID].files

    def _end_job(self):
        for snapshot, damage in self.area.take_given_up():
            self.given_up.append((snapshot.id, damage))
            self.counted.discard(snapshot.id)
            self.gone.add(snapshot.id)

    def _new_snapshot(self, content, order, kind=OPERATOR):
        number = len(self.snapshots) + 1
        name = "" if kind == IMAGE else f"s{number}"
        self.snapshots[number] = Snapshot(number, order, name, kind, 1000, content.size_bytes)
        self.contents[number] = content.copy()
        return self.snapshots[number]

    # What the core does.

    def record(self):
        """Store in the volume record how far the area has come."""
        self.place.step()
        self.recorded = self.index.serial, self.area.holdings().length

    def cut(self, kind=OPERATOR, snapshot=None):
        snapshot = snapshot or self._new_snapshot(
            self.backing, 1000 * len(self.snapshots) + 1000, kind
        )
        self._synced = self.backing.copy()
        self.area.cut(jobs.Cut(snapshot, self.changed.copy()))
        self._end_job()
        self.record()
        if kind != IMAGE:
            self.changed.clear_all()
        self.counted.add(snapshot.id)
        return snapshot.id

    def write(self, offset, data):
        self.changed.mark(offset, len(data))
        start = offset - offset % BLOCK_BYTES
        old = read_blocks(self.backing, start, offset + len(data) - start)
        self.area.save([(start // BLOCK_BYTES, old)])
        self._end_job()
        self.backing.write(offset, data)

    def fill(self, first, count=1):
        """Write new data to whole blocks."""
        self.write(first * BLOCK_BYTES, self.dice.randbytes(count * BLOCK_BYTES))

    def zero(self, offset, length, checker=None):
        self.changed.mark(offset, length)
        left = deque([(offset - offset % BLOCK_BYTES, length + offset % BLOCK_BYTES)])
        while left:
            self.area.save([], checker, self.area.next_step(left, checker))
            self._end_job()
        self.backing.zero(offset, length)

    def random_span(self, size_bytes):
        first = self.dice.choice([n for n in RUNS if n * BLOCK_BYTES < size_bytes]) * BLOCK_BYTES
        end = min(first + RUN_BLOCKS * BLOCK_BYTES, size_bytes)
        offset = self.dice.randrange(first, end, 512)
        return offset, self.dice.randrange(512, end - offset + 1, 512)

    def scribble(self, count=1):
        for _ in range(count):
            offset, length = self.random_span(self.backing.size_bytes)
            self.write(offset, self.dice.randbytes(length))

    def grow(self):
        self.backing.size_bytes = self._synced.size_bytes = GROWN_BYTES
        self.changed.resize(GROWN_BYTES, self.changed.block_shift)

    def delete(self, *ids):
        self.counted -= set(ids)
        self.area.edit(jobs.Edit(frozenset(ids), frozenset(), ids, ()))
        self._end_job()
        self.gone |= set(ids)

    def tidy(self, *, is_backing_full=False, is_fetching=False):
        self.area.tidy(jobs.Tidy(is_backing_full, is_fetching))
        self._end_job()

    def settle(self):
        """Do all background work, and write the live delta's index."""
        for _ in range(1000):
            self.tidy()
            if not self.area.holdings().has_work:
                self.tidy()
                return
        raise AssertionError("the background work does not end")

    def receives(self, base_id, snapshot_id=0):
        """Return the jobs that fetch a snapshot, by default a new one, from a peer's area."""
        base = self.contents[base_id]
        if not snapshot_id:
            content = Content(SIZE_BYTES, {})
            for first in RUNS[1:-1]:
                offset = first * BLOCK_BYTES
                length = min(RUN_BLOCKS * BLOCK_BYTES, SIZE_BYTES - offset)
                content.write(offset, base.read(offset, length))
            for offset, length in (self.random_span(SIZE_BYTES) for _ in range(2)):
                content.write(offset, self.dice.randbytes(length))
            snapshot_id = self._new_snapshot(content, self.snapshots[base_id].order - 1).id
        snapshot = self.snapshots[snapshot_id]
        peer = Node(content=self.contents[snapshot_id])
        peer.cut(snapshot=snapshot)
        if base.size_bytes > snapshot.size_bytes:
            peer.grow()
        for offset in base.differing(peer.backing):
            peer.write(offset, base.read(offset, min(BLOCK_BYTES, base.size_bytes - offset)))
        peer.cut(snapshot=self.snapshots[base_id])
        found, cursor = [], 0
        while cursor is not None:
            payload, cursor = reading.send(peer.area, snapshot_id, base_id, cursor, 20_000)
            found.append(jobs.Receive(snapshot, base_id, payload, not found, cursor is None))
        return found

    def receive(self, job):
        self.area.receive(job)
        self._end_job()
        if job.is_last:
            self.counted.add(job.snapshot.id)

    def fetch(self, base_id, snapshot_id=0):
        for job in self.receives(base_id, snapshot_id):
            self.receive(job)
        return job.snapshot.id

    def roll_back(self, snapshot_id):
        cursor = 0
        while cursor is not None:
            writes, cursor = reading.restore(self.area, snapshot_id, cursor, [])
            for offset, length, data in writes:
                if data is None:
                    self.zero(offset, length)
                else:
                    assert len(data) == length
                    self.write(offset, data)

    # Crashes.

    def lose_power(self):
        self.place.lose_power(self.dice)
        for number in sorted({*self.backing.blocks, *self._synced.blocks}):
            if self.dice.random() < 0.3:
                self.backing.blocks[number] = self._synced.blocks.get(number, ZERO_BLOCK)
        self._synced = self.backing.copy()

    def reopen(self, *, is_doubted=False):
        """Start a new process."""
        before, self.area = self.area, Area(self.place, AREA_ID, self.backing)
        self.area.bytes_max = before.bytes_max
        if self.recorded is None:
            self.place.purge()
            self.changed.clear_all()
        else:
            self.area.load(jobs.Load(*self.recorded, is_doubted))
            self._end_job()

    # Checks.

    def check(self, may_lose=()):
        """Assert that the area holds what counted, that it reads right, and knows each change."""
        held = set(self.held)
        assert self.counted - held <= set(may_lose)
        assert {each for each, damage in self.given_up if damage} <= set(may_lose)
        assert not held & self.gone
        self.counted &= held
        for snapshot_id in held:
            self.check_snapshot(snapshot_id)
        assert self.check_changes() == 0

    def check_snapshot(self, snapshot_id):
        for first in RUNS:
            self.check_range(snapshot_id, first * BLOCK_BYTES, RUN_BLOCKS * BLOCK_BYTES)

    def check_range(self, snapshot_id, offset, length):
        is_right = reading.read(self.area, snapshot_id, offset, length) == self.contents[
            snapshot_id
        ].read(offset, length)
        assert is_right, f"snapshot {snapshot_id} has wrong bytes within {offset}+{length}"

    def check_whole(self):
        """Read all of each snapshot, and its holes."""
        for snapshot_id in self.held:
            content, offset = self.contents[snapshot_id], 0
            self.check_range(snapshot_id, 0, content.size_bytes)
            while offset < content.size_bytes:
                for length, is_hole in reading.holes(self.area, snapshot_id, offset, NO_LIMIT):
                    assert length > 0
                    assert not is_hole or content.read(offset, length).count(0) == length
                    offset += length
            assert offset == content.size_bytes

    def check_changes(self):
        """Assert that no change map omits a change. Return how many answers were "unknown"."""
        ids, unknown = [each.snapshot.id for each in self.index.bookmarks], 0
        for one, other in itertools.combinations(ids, 2):
            changes = reading.changes(self.area, one, other)
            if changes is None:
                unknown += 1
                continue
            differing = self.contents[one].differing(self.contents[other])
            assert [at for at in differing if not changes.any_in(at, 1)] == [], (one, other)
        if (newest := self.index.newest_bookmark) is not None:
            differing = self.contents[newest.snapshot.id].differing(self.backing)
            assert all(self.changed.any_in(at, 1) for at in differing)
        return unknown

    def check_files(self):
        """Assert that the folder has no file that the snapshot index does not need."""
        needed = {records.delta_name(link.number) for link in self.index.links}
        needed |= {records.changes_name(each.snapshot.id) for each in self.index.bookmarks}
        assert set(self.files) <= needed | {records.INDEX_NAME}


def node_with(count, seed=0, place=None):
    """Return a node with the snapshots 1 to `count`, and writes after each."""
    node = Node(seed, place=place)
    for number in range(count):
        node.cut()
        node.fill(0, 2)
        node.fill(RUNS[1 + number % 2] + number % 3, 3)
        node.scribble()
    return node
