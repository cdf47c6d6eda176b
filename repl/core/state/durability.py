"""Waiting for durability: group commit of metadata, group sync of the backing, and barriers.

Changes to the volume record and the bitmaps take effect in memory at once. A caller that needs them
durable registers a callback here. At most one commit and one sync run at a time, and all requests
made meanwhile share the next one. A callback runs only after a commit or sync that began *after*
its request. The exception is `Syncs.require`, which a client's flush uses.

A `Barrier` completes when earlier writes are durable locally and on every member. Flushes use it to
keep the all-members rule (`docs/internals/replication.md`).
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Final

from repl.core.model.bitmap import Bitmap
from repl.core.model.intents import Intents
from repl.core.model.lane import Journal, total_bytes
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.pins import Pins, PinTable
from repl.core.model.record import (
    CHANGE_SHIFT,
    Bitmaps,
    VolumeRecord,
    block_shift_for,
    extent_shift_for,
)
from repl.core.state.invariants import record_may_follow

Then = Callable[[], None]
#: The bitmaps whose bits become durable at the latest before an intent is cleared.
_LAZY_MAPS: Final = (MapName.CHANGED, MapName.UNCOVERED, MapName.TABLED)


class Commits:
    """The queue that batches requests for durable metadata into numbered commits."""

    def __init__(
        self,
        stored: VolumeRecord,
        maps: Bitmaps,
        intents: Intents,
        on_stored: Callable[[VolumeRecord, VolumeRecord], None] = lambda *_: None,
    ) -> None:
        #: The volume record as of the last durable commit. Only this may be shown to peers (the
        #: sync-first rule).
        self.stored = stored
        #: The id of the stored current generation, which every frame carries; 0 while fresh.
        self.generation_id = _generation_id(stored)
        #: Called with the old and the new record after a commit, before the waiting callbacks.
        self._on_stored = on_stored
        self._maps = maps
        self._intents = intents
        self.pins = Pins()
        self._number = 0
        self._in_flight: Commit | None = None
        self._carried: list[Then] = []
        self._waiting: list[Then] = []
        self._wanted = False
        self._with_maps = False
        self._emptied: list[tuple[MapName, str]] = []

    @property
    def idle(self) -> bool:
        """Whether no commit is running or requested."""
        return self._in_flight is None and not self._wanted

    @property
    def running(self) -> int:
        """The number of the running commit, or 0."""
        return 0 if self._in_flight is None else self._number

    @property
    def ended(self) -> int:
        """The number of commits that have ended."""
        return self._number - (self._in_flight is not None)

    @property
    def is_due(self) -> bool:
        """Whether `take` would begin a commit."""
        return self._wanted and self._in_flight is None

    def next_only_marks(self, record: VolumeRecord) -> bool:
        """Return whether `take` would store nothing but new write intents."""
        if self._with_maps or self._emptied or record is not self.stored or self.pins.is_changed:
            return False
        coverage = self._intents.coverage
        if coverage is not None and coverage.guards.wants_maps:
            return False
        return self._intents.next_commit_only_marks

    def ends_without_effect(self, pins: PinTable) -> bool:
        """Return whether `done` would do no more than record that write intents are durable."""
        commit = self._in_flight
        assert commit is not None
        return commit.record is None and not self._carried and self.pins.stay_with(pins)

    def request(self, then: Then | None = None, *, with_maps: bool = False) -> None:
        """Request a commit of the state in memory, and call `then` when it is durable.

        The dirty bitmaps and the resync bitmap are included if `with_maps` is set.
        """
        self._wanted = True
        self._with_maps |= with_maps
        if then is not None:
            self._waiting.append(then)

    def when_stored(self, record: VolumeRecord, then: Then) -> None:
        """Call `then` once `record` is durable: at once if it is, and no commit is requested."""
        if record is self.stored and not self._wanted:
            then()
        else:
            self.request(then)

    def empty(self, name: MapName, peer: str = "") -> None:
        """Clear a whole bitmap: in memory now, and on disk with the next commit.

        On disk this takes a single superblock write (see docs/internals/metadata-format.md).
        """
        bitmap = self._bitmap(name, peer)
        bitmap.clear_all()
        if (name, peer) not in self._emptied:
            self._emptied.append((name, peer))
        self._wanted = True

    def take(self, record: VolumeRecord) -> Commit | None:
        """Build the next commit if one is requested and none is running."""
        if not self.is_due:
            return None
        self._number += 1
        commit = Commit(self._number)
        if record.size_bytes != self.stored.size_bytes:
            self._resize_maps(record.size_bytes)
        if record is not self.stored or self._emptied:
            record_may_follow(self.stored, record)
            commit.record = record
        commit.emptied = self._emptied
        if self._intents.unlinked and self._intents.has_cleared:
            self._with_maps = True  # the unlinked rule: dirty bits take over from the intents
        if self._with_maps or self._emptied:
            self._take_pages(commit, MapName.REMAINING, "")
            for peer in self._maps.dirty:
                self._take_pages(commit, MapName.DIRTY, peer)
        coverage = self._intents.coverage
        is_guarding = coverage is not None and coverage.guards.wants_maps
        if self._with_maps or self._emptied or self._intents.has_cleared or is_guarding:
            # After a crash, only the intents tell of changes that the stored maps lack.
            for name in _LAZY_MAPS:
                self._take_pages(commit, name, "")
        self._intents.on_commit_begins()
        commit.pins = self.pins.on_commit_begins()
        self._take_pages(commit, MapName.INTENTS, "")
        self._in_flight = commit
        self._carried, self._waiting = self._waiting, []
        self._emptied = []
        self._wanted = self._with_maps = False
        return commit

    def done(self, number: int, pins: PinTable | None = None) -> None:
        """Record that commit `number` is durable with these pins, and run the waiting callbacks."""
        commit = self._in_flight
        assert commit is not None and commit.number == number, "commits end in their order"
        self._in_flight = None
        self._intents.on_commit_done()
        self.pins.on_commit_done(pins)
        if commit.record is not None:
            before, self.stored = self.stored, commit.record
            self.generation_id = _generation_id(self.stored)
            self._on_stored(before, self.stored)
        carried, self._carried = self._carried, []
        for then in carried:
            then()

    def _resize_maps(self, size_bytes: int) -> None:
        """Give all bitmaps the new size, and make the next commit replace all their pages.

        No other commit runs now, so each write that waits for its intent waits for that commit.
        """
        self._intents.resize(size_bytes, extent_shift_for(size_bytes))
        for bitmap in (self._maps.remaining, *self._maps.dirty.values()):
            bitmap.resize(size_bytes, block_shift_for(size_bytes))
        self._maps.changed.resize(size_bytes, block_shift_for(size_bytes) + CHANGE_SHIFT)
        if self._intents.coverage is not None:
            self._intents.coverage.resize(size_bytes, block_shift_for(size_bytes))
        self._emptied = [(name, "") for name in (MapName.INTENTS, MapName.REMAINING, *_LAZY_MAPS)]
        self._emptied += [(MapName.DIRTY, peer) for peer in self._maps.dirty]

    def _take_pages(self, commit: Commit, name: MapName, peer: str) -> None:
        bitmap = self._bitmap(name, peer)
        changed = bitmap.take_changed()
        if (name, peer) in commit.emptied:
            occupied = set(bitmap.set_pages())
            changed = [page_no for page_no in changed if page_no in occupied]
        commit.pages += [MapPage(name, peer, page_no, bitmap.page(page_no)) for page_no in changed]

    def _bitmap(self, name: MapName, peer: str) -> Bitmap:
        if name is MapName.INTENTS:
            return self._maps.intents
        if name is MapName.CHANGED:
            return self._maps.changed
        if name is MapName.UNCOVERED:
            return self._maps.uncovered
        if name is MapName.TABLED:
            return self._maps.tabled
        return self._maps.remaining if name is MapName.REMAINING else self._maps.dirty[peer]


def _generation_id(record: VolumeRecord) -> int:
    return record.generation.id if record.lineage else 0


class Syncs:
    """The queue that batches requests for a durable backing store into numbered syncs."""

    def __init__(self) -> None:
        self._number = 0
        self._running = False
        #: The number of syncs that have succeeded.
        self.ended = 0
        self._carried: list[Then] = []
        self._waiting: list[Then] = []
        #: The data written since the last sync began.
        self.unsynced = Unsynced()
        #: The data that the last sync began with.
        self.covered_bytes = 0

    def request(self, then: Then) -> None:
        """Call `then` when everything written to the backing before now is durable."""
        self._waiting.append(then)

    def require(self, then: Then) -> None:
        """Call `then` when every completed client write is durable, which may be at once.

        If no write has completed since the last sync began, that sync suffices.
        """
        if not self.unsynced.is_empty:
            self._waiting.append(then)
        elif self._running:
            self._carried.append(then)
        else:
            then()

    @property
    def is_running(self) -> bool:
        """Whether a sync has been issued and has not ended."""
        return self._running

    @property
    def begun(self) -> int:
        """The number of the last sync that has begun."""
        return self._number

    @property
    def is_wanted(self) -> bool:
        """Whether a sync is requested, and has not begun."""
        return bool(self._waiting)

    @property
    def is_awaited(self) -> bool:
        """Whether anything is to happen when the running sync ends."""
        return bool(self._waiting or self._carried)

    def on_carried(self, journal: Journal) -> list[Then]:
        """Record the lane's syncs, and its writes. Return the callbacks that are due."""
        begun, ended = journal.syncs_begun, journal.syncs_ended
        assert self.ended <= ended <= begun <= ended + 1, "syncs end in their order"
        written = journal.written
        if begun > self._number:
            self.unsynced.add_all(written[: journal.covered])
            self.covered_bytes = self.unsynced.written_bytes
            self.unsynced.clear()
            written = written[journal.covered :]
        self.unsynced.add_all(written)
        due: list[Then] = []
        if ended > self.ended:
            due, self._carried = self._carried, []
        self._number = begun
        self.ended = ended
        self._running = begun > ended
        return due

    def join(self, then: Then) -> None:
        """Call `then` when the running sync has ended, before all that requested that sync."""
        assert self._running
        self._carried.insert(0, then)

    def request_background(self) -> None:
        """Request a sync that nothing waits for yet."""
        if not self._waiting:
            self._waiting.append(_do_nothing)

    def take(self) -> int:
        """Return the number of a sync to start now, or 0."""
        if self._running or not self._waiting:
            return 0
        self._running = True
        self._number += 1
        self._carried, self._waiting = self._waiting, []
        self.covered_bytes = self.unsynced.written_bytes
        self.unsynced.clear()
        return self._number

    def done(self, number: int) -> None:
        """Record that sync `number` succeeded, and run the callbacks that waited for it.

        A failed sync must not be reported here. It marks the replica as failed instead.
        """
        assert self._running and number == self._number, "syncs end in their order"
        self._running = False
        self.ended += 1
        carried, self._carried = self._carried, []
        for then in carried:
            then()


def _do_nothing() -> None:
    """Do nothing after a background sync. A lambda here would be allocated on every turn."""


#: Start a background sync at this much unsynced data. It keeps the page cache well below the
#: kernel's write throttling, and limits how much is resynced after the loss of a node.
BACKGROUND_SYNC_BYTES = 512 << 20
#: The limit on a resync target. It keeps the disk busy throughout, instead of leaving a large sync
#: for the end. A metadata commit that a client write waits for then collides with a sync more
#: often, but that sync is short.
RESYNC_SYNC_BYTES = 32 << 20
_EXTENT_SHIFT: Final = 20


class Unsynced:
    """The amount of data written since the last sync began.

    Data that is overwritten in the page cache reaches the disk only once, so it counts once, to a
    precision of 1 MiB extents. Rewriting the same few blocks therefore never triggers a sync.
    """

    __slots__ = ("_extents", "written_bytes")

    def __init__(self) -> None:
        self.written_bytes = 0
        self._extents: set[int] = set()

    def add(self, offset: int, length: int) -> None:
        self.written_bytes += length
        first, last = offset >> _EXTENT_SHIFT, (offset + length - 1) >> _EXTENT_SHIFT
        self._extents.add(first)
        if last > first:
            # A zeroing may cover terabytes. Record only enough extents to make a sync due.
            last = min(last, first + (BACKGROUND_SYNC_BYTES >> _EXTENT_SHIFT))
            self._extents.update(range(first + 1, last + 1))

    def add_all(self, spans: list[tuple[int, int]]) -> None:
        """Like `add`, for writes of at most one extent's length each."""
        self.written_bytes += total_bytes(spans)
        if len(self._extents) << _EXTENT_SHIFT < BACKGROUND_SYNC_BYTES:  # more make no difference
            self._extents.update([offset >> _EXTENT_SHIFT for offset, _length in spans])

    def add_unknown(self) -> None:
        """Record that the backing may hold unsynced data which this count has not seen."""
        self.written_bytes += 1

    @property
    def is_empty(self) -> bool:
        """Whether nothing was written."""
        return not self.written_bytes

    def clear(self) -> None:
        """Reset the count, because a sync covers everything written so far."""
        self.written_bytes = 0
        self._extents.clear()

    @property
    def is_sync_due(self) -> bool:
        """Whether a sync is due."""
        # Each turn asks, and the first comparison nearly always settles it.
        return self.written_bytes >= BACKGROUND_SYNC_BYTES and self._reaches(BACKGROUND_SYNC_BYTES)

    @property
    def is_resync_sync_due(self) -> bool:
        """Whether a sync is due at the target of a resync."""
        return self._reaches(RESYNC_SYNC_BYTES)

    def _reaches(self, limit_bytes: int) -> bool:
        if self.written_bytes < limit_bytes:
            return False
        return len(self._extents) << _EXTENT_SHIFT >= limit_bytes


class Waiter(enum.Enum):
    """The purpose of a barrier.

    Only a client's request (`WRITE`, `FLUSH`) needs a permit to continue degraded. Only a `WRITE`
    sets the `answered` mark of the generation that drops the peer. `ROLE` is the flush of a
    demotion. `CHECKPOINT` is background clearing of write intents, and never causes a peer to be
    dropped from the set.
    """

    WRITE = "write"
    FLUSH = "flush"
    ROLE = "role"
    CHECKPOINT = "upkeep"


class Barrier:
    """A callback that runs once all completed writes are durable locally and on `peers`."""

    __slots__ = ("local", "peers", "then", "waiter")

    def __init__(self, peers: set[str], waiter: Waiter, then: Callable[[], None]) -> None:
        self.waiter = waiter
        self.local = False
        self.peers = peers
        self.then = then

    def local_done(self) -> None:
        self.local = True
        self._finish()

    def peer_done(self, peer: str) -> None:
        """Stop waiting for `peer`: the writes are durable there, or it is no longer a member."""
        if peer in self.peers:
            self.peers.discard(peer)
            self._finish()

    def _finish(self) -> None:
        if self.local and not self.peers:
            self.then()
