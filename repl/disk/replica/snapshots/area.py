"""A snapshot area: the jobs that change its deltas, its change maps and its snapshot index.

Files are made durable before the snapshot index names them, and removed after it has ceased to.
So each job takes effect at the one moment at which the snapshot index is renamed.

One thread calls the methods, which block. Any thread may use `view`. After an OSError other than
`Declined`, what the files hold is unknown, and the caller must give the area up.

A shortage of descriptors, memory or a permission is no such error. A save waits for its end. The
other jobs are declined or postponed, so that no save waits behind them. After a shortage, the
caller repeats `load`.
"""

from __future__ import annotations

import contextlib
import errno
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from nbdserver.linux.shortage import SyncFailed, is_shortage
from nbdserver.linux.transfers import Buffer
from repl.core.model import record
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.bitmap import DIRTY_PAGE_BYTES, Bitmap
from repl.core.model.differences import Span
from repl.core.model.snapshot_index import IMAGE, Bookmark, Snapshot, SnapshotIndex
from repl.core.model.snapshot_jobs import Holdings
from repl.disk.delta import chain
from repl.disk.delta.delta import Delta, Piece, QuickAppend, bytes_for, spoiled
from repl.disk.delta.files import Folder
from repl.disk.delta.format import BLOCK_BYTES, Damaged, Saved
from repl.disk.replica.backing import BAD_SECTOR, is_no_space
from repl.disk.replica.snapshots import records, transfer
from repl.disk.replica.snapshots.checking import Checker, blocks_of, correct_misreads
from repl.disk.replica.snapshots.patience import Patience, PatientFolder, describe
from repl.disk.replica.snapshots.place import AreaDirectory

#: A step of saving a range that is to be zeroed moves about this much.
STEP_BYTES = 16 << 20
#: A step of a merge moves about this much. A client's save may have to wait for it.
MERGE_BYTES = 1 << 20
#: With so much room left, a save allocates ahead. That space does not count against the limit.
ROOMY_BYTES = 16 << 20
#: Quick saves may then take this much, before an ordinary one measures the free space again.
QUICK_BYTES: Final = 1 << 20
#: So many supplied blocks wait in memory for room.
SUPPLIED_BLOCKS_MAX: Final = 8192
#: A disk that has gone may come back. It then costs the blocks of one save, and not all snapshots.
_UNREADABLE: Final = BAD_SECTOR | {errno.ENXIO, errno.ENODEV}
#: A fetch may fill the area up to this share of the limit, so that it never costs a snapshot.
FETCH_SHARE: Final = 0.9

#: After so many blocks of one read have failed, the rest is not tried: each may take seconds.
UNREADABLE_MAX: Final = 8
_NO_ROOM: Final = "the filesystem of snapshot_dir has no free space beyond its reserve"


class Image(Protocol):
    """The backing, as an area reads it."""

    @property
    def size_bytes(self) -> int: ...
    def preadv(self, buffers: list[bytearray | memoryview], offset: int) -> None: ...
    def read_again(self, offset: int, length: int) -> bytes: ...
    def end_reads(self) -> None: ...
    def next_data(self, offset: int) -> tuple[int, int] | None: ...


class Declined(OSError):
    """The job was not done, and the area is as usable as before."""


@dataclass(frozen=True, slots=True)
class AreaView:
    """A snapshot index with its open deltas.

    They stay readable after a newer view has dropped them, unless their space is needed.
    """

    index: SnapshotIndex
    deltas: Mapping[int, Delta]

    def look_up(self, snapshot_id: int, first: int, count: int) -> list[chain.Found]:
        """Return where each of `count` blocks of a snapshot is. Raises Damaged."""
        deltas = [self.deltas[number] for number in self.index.chain(snapshot_id)]
        return chain.look_up(deltas, first, count)


@dataclass(slots=True)
class _Fetch:
    snapshot_id: int
    number: int
    delta: Delta
    changes: Bitmap


class Area:
    """The open area with this id. Use `load`, or `cut` on a new one.

    A save reads the backing through `unchanged`, if that is given.
    """

    def __init__(
        self,
        place: AreaDirectory,
        area_id: int,
        backing: Image,
        patience: Patience | None = None,
        unchanged: Image | None = None,
    ) -> None:
        self._unchanged = unchanged or backing
        self.id = area_id
        self.backing = backing
        self.view = AreaView(SnapshotIndex(), {})
        self.patience = patience or Patience()
        #: The limit, and the snapshot that is exempt from it, as of the present job.
        self.bytes_max = self.pinned_id = 0
        self._place = place
        self._folder: Folder | None = None
        self._given_up: list[tuple[Snapshot, str]] = []
        self._damaged: dict[int, str] = {}
        self._last_number = 0
        self._fetch: _Fetch | None = None
        #: For each merge (base, child), in the order of their turns: how much of the base's log is
        #: merged, and that log's length at the last step.
        self._merges: dict[tuple[int, int], tuple[int, int]] = {}
        #: The spare bookmarks that stay until the next cut, because a change map was unreadable.
        self._postponed_bookmarks: set[int] = set()
        self._live: Delta | None = None
        #: The good content of damaged blocks for which the live delta has had no room.
        self._supplied: dict[int, bytes] = {}
        #: What the deltas take that count against the limit and do not grow with a save.
        self._settled_bytes = 0
        self._is_live_counted = self._has_work = False
        self._live_length = 0
        #: Whether saves need no sync, and how much the live delta has taken without one.
        self._is_fleeting = False
        self._unsynced_bytes = 0
        #: The filesystem's room at the last look, less what has been saved since.
        self._free_bytes = 0

    @property
    def is_void(self) -> bool:
        """Whether the area was given up. The backing then changes unsaved."""
        return self.patience.is_over

    @is_void.setter
    def is_void(self, is_void: bool) -> None:
        self.patience.is_over = is_void

    @property
    def folder(self) -> Folder:
        assert self._folder is not None
        return self._folder

    # Results.

    def holdings(self, *, looks: bool = True) -> Holdings:
        """Return the area's snapshots, its used and free space, and whether it has work left.

        Without `looks`, the free space is that which the last save has reckoned with.
        """
        if looks:
            self._look(0)
        length = 0 if self._live is None else self._live.length
        free_bytes = max(0, self._free_bytes)
        return Holdings(self.view.index, self._used_bytes, free_bytes, length, self._has_work)

    def _look(self, needed_bytes: int) -> None:
        """Measure the free space. In a shortage, the last measure stands if it shows enough."""
        try:
            self._free_bytes = self._place.free_bytes()
        except OSError as error:
            if not is_shortage(error):
                raise
            if needed_bytes > max(0, self._free_bytes):
                self._free_bytes = self.patience.insist(self._place.free_bytes)

    def take_given_up(self) -> tuple[tuple[Snapshot, str], ...]:
        """Return each snapshot that was given up since the last call, with its damage or ""."""
        given_up, self._given_up = tuple(self._given_up), []
        return given_up

    @property
    def has_damage(self) -> bool:
        """Whether `take_damaged` has anything."""
        return bool(self._damaged)

    def take_damaged(self) -> tuple[tuple[int, str], ...]:
        """Return (snapshot id, reason) for the damage that was found since the last call."""
        damaged, self._damaged = tuple(self._damaged.items()), {}
        return damaged

    @property
    def _used_bytes(self) -> int:
        live_bytes = self._live.used_bytes if self._live and self._is_live_counted else 0
        return self._settled_bytes + live_bytes

    # Opening.

    def load(self, job: jobs.Load) -> None:
        """Open the files. A damaged delta costs the snapshots that depend on it."""
        folder = self._folder = PatientFolder(self._place.find(self.id), self.patience)
        folder.sync()  # a killed process may have left a new snapshot index only in the cache
        index = records.read_index(folder, self.id)
        if index.serial < job.serial:
            raise Damaged("the snapshot index is older than the volume's metadata")
        stored, (last_cut, earlier_cut) = index, index.cut_serials
        if last_cut > job.serial:
            # The backing is synced, and does not change, until the metadata has the cut's serial.
            if last_cut != index.serial or earlier_cut > job.serial:
                raise Damaged("the volume's metadata is older than the snapshots")
            index = index.without_last_cut()
        if index.is_fleeting:
            index = index.without({each.id for each in index.snapshots})
        deltas: dict[int, Delta] = {}
        lost: dict[int, str] = {}
        for link in index.links:
            length = link.length
            if not link.base and index.serial == job.serial:
                length = max(length, job.length)
            try:
                file = folder.open(records.delta_name(link.number))
                read_backing = None if link.base else self._read_block
                salt = self._salt(link.number)
                deltas[link.number] = Delta.open(file, salt, link.size_bytes, length, read_backing)
            except (Damaged, FileNotFoundError) as error:
                lost |= dict.fromkeys(index.readers_of(link.number), str(error.strerror))
        self._free_bytes = self._place.free_bytes()
        self._last_number = max((link.number for link in stored.links), default=0)
        self._given_up += [(each, lost[each.id]) for each in index.snapshots if each.id in lost]
        kept = index.without(lost)
        if job.is_doubted:
            kept = kept.with_doubted(each.id for each in kept.snapshots)
        if kept == stored:
            self._show(index, deltas)
        else:
            self._store_in_any_case(kept, deltas)
        self._sweep()

    def _salt(self, number: int) -> int:
        return (self.id + number * 0x9E3779B97F4A7C15) % (1 << 64)

    def _read_block(self, block: int) -> Buffer:
        return read_blocks(self.backing, block * BLOCK_BYTES, BLOCK_BYTES)

    # The snapshot index.

    def _store(self, index: SnapshotIndex, added: Mapping[int, Delta] | None = None) -> None:
        """Make a snapshot index durable and current, and remove the files that it does not name.

        After an error that `_is_passing`, the old snapshot index is still both.
        """
        deltas = {**self.view.deltas, **(added or {})}
        links = tuple(replace(link, length=deltas[link.number].length) for link in index.links)
        live = self._live if self._unsynced_bytes else None
        if live is not None and any(deltas[link.number] is live for link in links):
            live.sync()  # a start may keep the new snapshot index's snapshots
        index = replace(index, serial=index.serial + 1, links=links)
        records.write_index(self.folder, self.id, index)
        self._unsynced_bytes = 0
        self._show(index, deltas)
        self._sweep()

    def _store_in_any_case(
        self, index: SnapshotIndex, added: Mapping[int, Delta] | None = None
    ) -> None:
        """Like `_store`, but wait in a shortage, and make room if the snapshot index has none."""
        deltas = {**self.view.deltas, **(added or {})}
        while True:
            try:
                self.patience.insist(self._store, index, deltas)
            except OSError as error:
                dropped = sorted(deltas.keys() - {link.number for link in index.links})
                if not (_is_full(error) and (self._fetch or dropped or index.snapshots)):
                    raise
            else:
                return
            if self._release_ahead():
                continue
            if self._fetch is not None:
                self._end_fetch()
            elif dropped:
                # After a crash, a missing file costs its snapshots. One that is cut short may not.
                for number in dropped:
                    self.patience.insist(self.folder.remove, records.delta_name(number))
                self.folder.sync()
                for number in dropped:
                    deltas.pop(number).discard()
            else:
                oldest = self._oldest(index)
                index = index.without({oldest.id})
                self._given_up.append((oldest, ""))

    @contextlib.contextmanager
    def _declining(self) -> Iterator[None]:
        """Turn a lack of space or a shortage into Declined, and remove the files made in vain."""
        try:
            yield
        except OSError as error:
            if not _is_passing(error):
                raise
            self._sweep()
            raise Declined(error.errno, _NO_ROOM if _is_full(error) else describe(error)) from error

    def _show(self, index: SnapshotIndex, deltas: Mapping[int, Delta]) -> None:
        self.view = AreaView(index, {link.number: deltas[link.number] for link in index.links})
        live, merges = index.live, index.merges()
        before = self._live
        self._live = None if live is None else deltas[live.number]
        if self._supplied and self._live is not before:
            self._supplied = self._still_current(before)
        self._is_fleeting = index.is_fleeting
        kept = self._merges.keys() & merges
        self._merges = {pair: state for pair, state in self._merges.items() if pair in kept}
        self._merges |= {pair: (0, 0) for pair in merges if pair not in kept}
        # Deleting a snapshot must not cost an older one, although its merge first takes more room.
        leaving = {base for base, _child in merges}
        self._is_live_counted = live is not None and live.number not in leaving
        settled = [link for link in index.links if link.base and link.number not in leaving]
        self._settled_bytes = sum(deltas[link.number].used_bytes for link in settled)
        spare = index.spare_bookmark(self._postponed_bookmarks)
        self._has_work = bool(merges or spare or self._unindexed())

    def _still_current(self, former: Delta | None) -> dict[int, bytes]:
        """Return the supplied blocks that no write has changed while `former` was the live delta.

        A resync begins with a cut, and may bring the write for which they were supplied.
        """
        if former is None or self._live is None:
            return {}
        try:
            unsaved = former.lacking(list(self._supplied.items()))
        except OSError:
            return {}  # without its index, any of them may be outdated
        return {block: self._supplied[block] for block, _checksum, _data in unsaved}

    def _unindexed(self) -> Delta | None:
        closed = (each for each in self.view.deltas.values() if each is not self._live)
        return next((each for each in closed if not each.is_indexed), None)

    def _sweep(self) -> None:
        index = self.view.index
        numbers = [*self.view.deltas, *([self._fetch.number] if self._fetch else [])]
        kept = {records.INDEX_NAME, *map(records.delta_name, numbers)}
        kept |= {records.changes_name(each.snapshot.id) for each in index.bookmarks}
        with _postponed():
            for name in sorted(set(self.folder.names()) - kept):
                with _postponed():  # on btrfs or ZFS, a removal needs space too
                    self.folder.remove(name)

    def _new_delta(self, size_bytes: int) -> tuple[int, Delta]:
        # Numbers only grow, so a file from before cannot pass for the new one.
        number = self._last_number = max(self._last_number, self.view.index.serial) + 1
        file = self.folder.create(records.delta_name(number))
        return number, Delta.create(file, self._salt(number), size_bytes)

    # Jobs.

    def cut(self, job: jobs.Cut) -> None:
        """Add a snapshot of the backing. Raises Declined without space or in a shortage."""
        if self._folder is None:
            folder = self.patience.briefly(self._place.create, self.id)
            self._folder = PatientFolder(folder, self.patience)
            self.patience.briefly(self._store, self.view.index)
        self._postponed_bookmarks.clear()
        self.patience.briefly(self._add, job)

    def _add(self, job: jobs.Cut) -> None:
        index, snapshot = self.view.index, job.snapshot
        with self._declining():
            self._free_bytes = self._place.free_bytes()
        if self._free_bytes <= 0:
            raise Declined(errno.ENOSPC, _NO_ROOM)
        if index.find(snapshot.id) is not None:
            # After a success, the core would empty the change map, which no file has taken over.
            raise Declined(errno.EEXIST, "the snapshot was already copied from the peer")
        with self._declining():
            number, delta = self._new_delta(snapshot.size_bytes)
            if snapshot.kind != IMAGE and (newest := index.newest_bookmark) is not None:
                records.write_changes(self.folder, self.id, newest.snapshot.id, job.changes)
            self._store(index.with_cut(snapshot, number), {number: delta})

    def save(
        self, pieces: list[Piece], checker: Checker | None = None, unread: Sequence[Span] = ()
    ) -> None:
        """Put blocks into the live delta, durably unless it is fleeting. May give up snapshots.

        `unread` is read from the backing first. A block that cannot be read, or that differs from
        its stored digest, is saved so that no read accepts it.
        """
        bad: set[int] = set()
        if unread or checker is not None:
            pieces, bad = self._examine(pieces, checker, unread)
            self._save_supplied(bad, checker)
        while (live := self._live) is not None and (blocks := live.lacking(pieces)):
            if bad:
                bad &= {block for block, _checksum, _data in blocks}
                blocks = [spoiled(each) if each[0] in bad else each for each in blocks]
            if self._append(live, blocks):
                if bad:
                    self._note_spoiled(live, sorted(bad))
                return
            self._make_room()

    def save_if_room(self, pieces: list[Piece]) -> None:
        """Like `save` for good blocks that no write waits for. It gives up no snapshot.

        Without room, they are kept for the `save` that finds them damaged in the backing.
        """
        if self._append_supplied(pieces):
            return
        for first, data in pieces:
            for at in range(0, len(data), BLOCK_BYTES):
                self._supplied[first + at // BLOCK_BYTES] = bytes(data[at : at + BLOCK_BYTES])
        excess = max(0, len(self._supplied) - SUPPLIED_BLOCKS_MAX)
        for block in list(self._supplied)[:excess]:
            del self._supplied[block]

    def forget_supplied(self, offsets: Iterable[int]) -> None:
        """Drop the good content that is kept of the blocks at these offsets."""
        for offset in offsets:
            self._supplied.pop(offset // BLOCK_BYTES, None)

    def _save_supplied(self, bad: set[int], checker: Checker | None) -> None:
        """Save the good content that is kept of these blocks. May give up snapshots."""
        kept = sorted(bad & self._supplied.keys())
        pieces: list[Piece] = [(block, self._supplied.pop(block)) for block in kept]
        if checker is not None:
            # An operator's repair changes a block's right content without a save.
            pieces = [
                (at, data) for at, data in pieces if not checker.refutes(at * BLOCK_BYTES, data)
            ]
        while pieces and not self._append_supplied(pieces):
            self._make_room()

    def _append_supplied(self, pieces: list[Piece]) -> bool:
        """Add those blocks that the live delta lacks, or return False if there is no room."""
        live = self._live
        if live is None or not (blocks := live.lacking(pieces)):
            return True
        size_bytes = bytes_for(blocks)
        self._look(size_bytes)
        if not self._has_room(size_bytes):
            return False
        try:
            live.append_untorn(blocks)
        except OSError as error:
            if not _is_full(error):
                raise
            return False
        self._free_bytes -= size_bytes
        self._unsynced_bytes = 0
        return True

    def _append(self, live: Delta, blocks: list[Saved]) -> bool:
        """Add blocks to the live delta, or return False if there is no room for them."""
        size_bytes = bytes_for(blocks)
        # A cut may have to sync what is left, while clients wait.
        syncs = not self._is_fleeting or self._unsynced_bytes + size_bytes > STEP_BYTES
        # A save into allocated space takes no room. A look takes seven system calls.
        fits = live.has_allocated(len(blocks)) and self._has_room(size_bytes + ROOMY_BYTES)
        allocates = False
        if not fits:
            self._look(size_bytes)
            fits = self._has_room(size_bytes)
            allocates = self._has_room(size_bytes + ROOMY_BYTES)
        if not (fits and _appends(live, blocks, syncs, allocates)):
            return False
        self._free_bytes -= size_bytes
        self._unsynced_bytes = 0 if syncs else self._unsynced_bytes + size_bytes
        return True

    def quick_save(self) -> QuickAppend | None:
        """Return a cheaper way to save a few sound blocks, if no save can need room soon.

        It holds until the next other call. `save` must take what it refuses.
        """
        if self._live is None or self._is_fleeting or not self._has_room(ROOMY_BYTES):
            return None
        return self._live.quick_append(QUICK_BYTES)

    def _examine(
        self, pieces: list[Piece], checker: Checker | None, unread: Sequence[Span]
    ) -> tuple[list[Piece], set[int]]:
        """Return the pieces with those of `unread`, and the blocks that are to be spoiled."""
        unreadable: list[Span] = []
        pieces = pieces + [
            (offset // BLOCK_BYTES, read_readable(self._unchanged, offset, length, unreadable))
            for offset, length in unread
        ]
        bad = blocks_of(unreadable)
        if checker is None:
            return pieces, bad
        examined: list[Piece] = []
        for first, data in pieces:
            offset = first * BLOCK_BYTES
            if wrong := blocks_of(checker.damaged(offset, data)) - bad:
                data = bytearray(data)
                bad |= correct_misreads(self.read_again, checker, offset, data, wrong)
            examined.append((first, data))
        return examined, bad

    def read_again(self, offset: int, length: int) -> bytes:
        """Return what the disk has in a range, or nothing after an error. In any thread."""
        try:
            return self.patience.insist(self._unchanged.read_again, offset, length)
        except OSError:
            if self.is_void:
                raise
            return b""

    def _note_spoiled(self, live: Delta, blocks: list[int]) -> None:
        """Record the snapshots that read one of these blocks from the live delta."""
        for snapshot in self.view.index.snapshots:
            for block in blocks:
                with contextlib.suppress(
                    Damaged
                ):  # a read or a check reports a delta's damaged index
                    (found,) = self.view.look_up(snapshot.id, block, 1)
                    if found and found[0] is live and block * BLOCK_BYTES < snapshot.size_bytes:
                        text = f"the replica was damaged at byte {block * BLOCK_BYTES}"
                        self._damaged[snapshot.id] = f"{text} when that block was saved"
                        break

    def next_step(self, zeroings: deque[Span], checker: Checker | None = None) -> list[Span]:
        """Remove a step from the front of the zeroings, and return what `save` must read of it.

        That is the data, and each hole that its stored digest shows to be damage.
        """
        spans: list[Span] = []
        left_bytes = STEP_BYTES
        if self._live is None:
            zeroings.clear()
        while zeroings and left_bytes > 0:
            offset, length = zeroings.popleft()
            end = offset + length
            start, stop = self._unchanged.next_data(offset) or (end, end)
            start = end if start >= end else start - start % BLOCK_BYTES
            stop = min(stop, end, start + left_bytes)
            found = checker.lost(offset, start) if checker and offset < start else []
            if start < stop:
                stop += -stop % BLOCK_BYTES
                found.append((start, stop - start))
            spans += found
            left_bytes -= sum(size for _at, size in found)
            if stop < end:
                zeroings.appendleft((stop, end - stop))
        return spans

    def _has_room(self, needed_bytes: int) -> bool:
        used_bytes = self._used_bytes + (self._fetch.delta.used_bytes if self._fetch else 0)
        is_within = bool(self.pinned_id) or used_bytes + needed_bytes <= self.bytes_max
        return is_within and needed_bytes <= self._free_bytes

    def _make_room(self) -> None:
        """Free the space that is allocated ahead, an unfinished fetch, or the oldest snapshot.

        The pinned one goes last.
        """
        if self._release_ahead():
            return
        if self._fetch is not None:
            self._end_fetch()
            return
        deltas = self.view.deltas
        self._give_up([self._oldest(self.view.index).id], "")
        # Otherwise the filesystem would still be full at the next look, which costs one more.
        for number in sorted(deltas.keys() - self.view.deltas.keys()):
            deltas[number].discard()

    def _release_ahead(self) -> bool:
        """Free the zeroes behind one delta's log, and return whether a delta had any."""
        with _postponed():
            return any(delta.release_ahead() for delta in self.view.deltas.values())
        return True  # that delta does not try again

    def _oldest(self, index: SnapshotIndex) -> Snapshot:
        snapshots = index.snapshots
        return next((each for each in snapshots if each.id != self.pinned_id), snapshots[0])

    def _give_up(self, ids: Iterable[int], damage: str) -> None:
        index, ids = self.view.index, set(ids)
        self._given_up += [(each, damage) for each in index.snapshots if each.id in ids]
        self._store_in_any_case(index.without(ids))

    def edit(self, job: jobs.Edit) -> None:
        """Change the snapshot index. Raises Declined in a shortage."""
        index = self.view.index.without(job.dropped).with_doubted(job.doubted, job.trusted)
        for snapshot_id, name in job.renamed:
            index = index.renamed(snapshot_id, name)
        index = replace(index, deleted=job.deleted)
        try:
            self._store(index)
        except OSError as error:
            if is_shortage(error):
                raise Declined(error.errno, describe(error)) from error
            if not _is_full(error):
                raise
            self._store_in_any_case(index)

    def suspect(self) -> None:
        """Mark every snapshot as suspect."""
        index = self.view.index.with_all_suspect()
        if index != self.view.index:
            self._store_in_any_case(index)

    def tidy(self, job: jobs.Tidy) -> None:
        """Keep the limit, and do one step of the first background work that there is."""
        index, live = self.view.index, self._live
        if self._fetch is not None and not job.is_fetching:
            self._end_fetch()
        is_over = self._used_bytes > self.bytes_max and not self.pinned_id
        is_in_the_way = False
        if job.is_backing_full:
            with _postponed():
                is_in_the_way = self._place.shares_backing() and self._place.free_bytes() < 0
        if index.snapshots and (is_over or is_in_the_way):
            self._make_room()
            self._has_work = True
            return
        may_go_on = True
        try:
            if self._merges:
                self._merge_step(*next(iter(self._merges)))
            elif (spare := index.spare_bookmark(self._postponed_bookmarks)) is not None:
                self._forget(spare)
            elif (closed := self._unindexed()) is not None:
                closed.checkpoint()
            elif live is not None and live.length == self._live_length:
                live.checkpoint()  # while no write waits for it
        except OSError as error:
            if not _is_passing(error):
                raise
            may_go_on = False  # the work can wait, so it costs no snapshot
        self._live_length = 0 if self._live is None else self._live.length
        self._show(self.view.index, self.view.deltas)
        self._has_work &= may_go_on

    def _merge_step(self, base_number: int, child_number: int) -> None:
        """Copy blocks that a child lacks from its base, and drop the base once it has all."""
        index, deltas = self.view.index, self.view.deltas
        base, child = deltas[base_number], deltas[child_number]
        pair = base_number, child_number
        start, length = self._merges[pair]
        # A live base grows meanwhile, so each step takes that much on top.
        grown_bytes = base.length - length if length else 0
        position, end = start, min(base.length, start + MERGE_BYTES + grown_bytes)
        blocks: list[Saved] = []
        try:
            while position < end:
                found, position = child.lacking_of(base, position)
                blocks += found
                if len(blocks) * BLOCK_BYTES >= MERGE_BYTES or position >= end:
                    if blocks and bytes_for(blocks) > self._place.free_bytes():
                        raise OSError(errno.ENOSPC, _NO_ROOM)
                    child.append(blocks)
                    blocks = []
                    if position > start + grown_bytes:
                        break  # blocks of zeroes take time, but hardly any of the log
        except Damaged as error:
            self._give_up(index.readers_of(child_number), str(error.strerror))
            return
        except OSError:
            # Another merge goes first now, because it may free the room.
            del self._merges[pair]
            self._merges[pair] = start, base.length
            raise
        self._merges[pair] = position, base.length
        if position == base.length:
            self._store(index.merged(base_number, child_number))

    def _forget(self, gone: Bookmark) -> None:
        """Add a bookmark's change map to those of its children, and remove it."""
        folder, index = self.folder, self.view.index
        for child in (
            each.snapshot.id for each in index.bookmarks if each.base == gone.snapshot.id
        ):
            try:
                own = records.load_changes(folder, self.id, child)
                more = records.load_changes(folder, self.id, gone.snapshot.id)
            except OSError as error:
                if is_shortage(error):
                    raise
                # The error may pass, and without the map the next backup reads the whole volume.
                self._postponed_bookmarks.add(gone.snapshot.id)
                return
            if own is None or more is None:
                folder.remove(records.changes_name(child))
            else:
                records.write_changes(folder, self.id, child, records.joined(own, more))
        self._store(index.without_bookmark(gone))

    def receive(self, job: jobs.Receive) -> None:
        """Store blocks of a snapshot that is being fetched. Declined ends the fetch."""
        try:
            fetch = self._receive_blocks(job)
        except OSError as error:
            self._end_fetch()
            self._sweep()
            raise Declined(error.errno, error.strerror) from error
        if job.is_last:
            index, self._fetch = self.view.index, None
            fetched = index.with_fetched(job.snapshot, fetch.number, job.base_id)
            with self._declining():
                if all(each.snapshot.id != job.snapshot.id for each in index.bookmarks):
                    records.write_changes(self.folder, self.id, job.snapshot.id, fetch.changes)
                self._store(fetched, {fetch.number: fetch.delta})

    def _receive_blocks(self, job: jobs.Receive) -> _Fetch:
        snapshot, base = job.snapshot, self.view.index.find(job.base_id)
        if job.is_first and base is not None:
            self._end_fetch()
            shift = record.block_shift_for(base.size_bytes) + record.CHANGE_SHIFT
            changes = Bitmap(base.size_bytes, shift, DIRTY_PAGE_BYTES)
            changes.mark(snapshot.size_bytes, base.size_bytes - snapshot.size_bytes)
            self._fetch = _Fetch(snapshot.id, *self._new_delta(snapshot.size_bytes), changes)
        fetch = self._fetch
        no_room = OSError(errno.ENOSPC, "there is not enough snapshot space for it")
        if fetch is None or base is None or fetch.snapshot_id != snapshot.id:
            raise no_room  # a save has taken the room of the fetch, or of its base
        pieces = transfer.decode(job.payload, fetch.delta.block_count)
        blocks = fetch.delta.lacking(pieces)
        used_bytes = self._used_bytes + fetch.delta.used_bytes
        limit_bytes = min(self.bytes_max, used_bytes + self._place.free_bytes())
        is_needed = snapshot.id == self.pinned_id
        if used_bytes + bytes_for(blocks) > FETCH_SHARE * limit_bytes and not is_needed:
            raise no_room
        fetch.delta.append(blocks)
        for first, data in pieces:
            start = first * BLOCK_BYTES
            fetch.changes.mark(start, min(len(data), base.size_bytes - start))
        return fetch

    def _end_fetch(self) -> None:
        if self._fetch is not None:
            fetch, self._fetch = self._fetch, None
            with _postponed():
                self.folder.remove(records.delta_name(fetch.number))
            fetch.delta.discard()


def _is_full(error: OSError) -> bool:
    """Return whether an operation found no space, and has left what is stored as it was."""
    return is_no_space(error) and not isinstance(error, SyncFailed)


def _is_passing(error: OSError) -> bool:
    """Return whether an operation may work later, and has left what is stored as it was."""
    return _is_full(error) or is_shortage(error)


@contextlib.contextmanager
def _postponed() -> Iterator[None]:
    """Ignore an error that `_is_passing`, in work that a later job repeats."""
    try:
        yield
    except OSError as error:
        if not _is_passing(error):
            raise


def _appends(delta: Delta, blocks: list[Saved], syncs: bool, allocates: bool) -> bool:
    """Append the blocks, or return False if the filesystem is full."""
    try:
        delta.append(blocks, syncs, allocates)
    except OSError as error:
        if not _is_full(error):
            raise
        # A quota may have room for the blocks alone.
        return allocates and _appends(delta, blocks, syncs, False)
    return True


def read_blocks(backing: Image, offset: int, length: int) -> bytearray:
    """Read from a block's start to the end of a block. Beyond the backing's end, that is zeroes."""
    data = bytearray(length + -length % BLOCK_BYTES)
    if (inside := min(len(data), backing.size_bytes - offset)) > 0:
        backing.preadv([memoryview(data)[:inside]], offset)
        backing.end_reads()
    return data


def read_readable(backing: Image, offset: int, length: int, unreadable: list[Span]) -> bytearray:
    """Like `read_blocks`, but return zeroes for bad sectors, and add their blocks to the list."""

    def attempt(start: int, size: int) -> bytearray | None:
        try:
            return read_blocks(backing, start, size)
        except OSError as error:
            if error.errno not in _UNREADABLE:
                raise
            return None

    if (data := attempt(offset, length)) is not None:
        return data
    data, failures = bytearray(length + -length % BLOCK_BYTES), 0
    for at in range(0, len(data), BLOCK_BYTES):
        if failures == UNREADABLE_MAX:
            unreadable.append((offset + at, len(data) - at))
            break
        if (block := attempt(offset + at, BLOCK_BYTES)) is None:
            unreadable.append((offset + at, BLOCK_BYTES))
            failures += 1
        else:
            data[at : at + BLOCK_BYTES] = block
    return data
