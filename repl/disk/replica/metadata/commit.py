"""A volume's metadata file: loading after any crash, and crash-safe commits.

This module owns the order of writes and syncs, the epochs, the serials and the peer slots.
docs/internals/metadata-format.md explains why each step is safe. The core decides what a commit
contains.

`Metadata.prepare` only computes, and `Metadata.carry_out` blocks. At most one commit is in
progress. After a failed write or sync nothing more is written, because the state of the disk is
unknown until the next load.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

from repl.core.model.bitmap import Bitmap
from repl.core.model.condemned import RANGES_MAX, joined_to
from repl.core.model.differences import Differences, union
from repl.core.model.guards import ranges_of
from repl.core.model.outbox import Commit, MapName
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.disk.replica import errors
from repl.disk.replica.metadata.format import (
    CHANGED_ID,
    DIRTY_ID,
    FORMAT_VERSION,
    INTENTS_ID,
    MAP_COUNT,
    MARKER_OFFSET,
    PEER_SLOTS,
    REMAINING_ID,
    SECTOR_BYTES,
    SUPERBLOCK_SLOT_BYTES,
    TABLED_ID,
    UNCOVERED_ID,
    Body,
    Layout,
    Marker,
    OtherVersion,
    PageKey,
    Samples,
    Superblock,
    encode_all_set,
    encode_marker,
    encode_page,
    encode_superblock,
    superblock_offset,
)
from repl.disk.replica.metadata.record_json import FormatError
from repl.disk.replica.metadata.recovery import Choice, PageScan, choose_superblock, scan_pages
from repl.disk.replica.stamp import Stamp

#: Adjacent pages are written together up to this many bytes.
WRITE_BYTES_MAX = 1 << 20
#: The number of the one commit that opening a replica may make. The core's numbers are 0 or above.
OPENING_COMMIT = -1
#: A record that is too long for its slot keeps so many condemned ranges.
_CONDEMNED_RANGES_KEPT = 128
#: A damaged page of these maps takes digests away.
_DIGEST_MAPS = (UNCOVERED_ID, TABLED_ID)

#: The id of each bitmap that belongs to no peer, and its title in a report.
_MAPS = {
    MapName.INTENTS: (INTENTS_ID, "write intents"),
    MapName.REMAINING: (REMAINING_ID, "remaining map"),
    MapName.CHANGED: (CHANGED_ID, "change map"),
    MapName.UNCOVERED: (UNCOVERED_ID, "map of blocks without a digest"),
    MapName.TABLED: (TABLED_ID, "map of digest tables"),
}


class MetadataFile(Protocol):
    """The file operations that `Metadata` needs. The simulator supplies its own implementation."""

    def pread(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes. Ranges that were never written read as zeroes."""

    def pwrite(self, offset: int, data: bytes) -> None:
        """Write all of `data`; durable only after the next `sync`."""

    def sync(self) -> None:
        """Make all writes durable. Raises OSError if that cannot be guaranteed."""


class PageWrite(NamedTuple):
    """One page of a prepared commit."""

    key: PageKey
    epoch: int
    bits: bytes


class Prepared(NamedTuple):
    """A commit ready to be written. It has all that `carry_out` needs and no shared state."""

    number: int
    #: Serial and bytes of the superblock record, if the commit has one.
    serial: int
    record: bytes
    #: Whether this is the final record of a clean close.
    clean: bool
    #: Damaged pages to mark as all set first, each with its bitmap's epoch before this commit.
    repairs: tuple[tuple[PageKey, int], ...]
    #: `early` pages must be durable before the record is written. `late` pages are written after
    #: it.
    early: tuple[PageWrite, ...]
    late: tuple[PageWrite, ...]
    #: A record that must be durable before the repairs and the `early` pages, or empty.
    condemning_record: bytes = b""


@dataclass(slots=True)
class _State:
    """The in-memory view of the file, as of the last `prepare`."""

    body: Body
    serial: int
    #: Pages that are damaged on disk and read as all ones; the next commit repairs them first.
    damaged: set[PageKey] = field(default_factory=set)
    number: int = OPENING_COMMIT - 1


class Metadata:
    """An open metadata file. Use `create` or `load` to get one."""

    def __init__(
        self,
        file: MetadataFile,
        state: _State,
        *,
        newest_slot: int,
        other_torn: bool,
        marker_closed: bool,
    ) -> None:
        self._file = file
        self._state = state
        # The fields below belong to the thread that carries out commits.
        self._newest_slot = newest_slot
        self._other_torn = other_torn
        self._marker_closed = marker_closed
        self._carried_number = OPENING_COMMIT - 1
        self._usable = True

    @classmethod
    def create(cls, file: MetadataFile, name: str, record: VolumeRecord, stamp: Stamp) -> Metadata:
        """Write a volume's first record into an empty file, and make it durable.

        The whole file must read as zeroes. A crash during the call may leave a file that does not
        load, so the caller must give the file its final name only afterwards.
        """
        slot_names = _with_slots(("",) * PEER_SLOTS, (peer.name for peer in record.peers))
        epochs = (1,) * MAP_COUNT
        layout = Layout.for_volume(record.size_bytes)
        body = Body(name, layout, stamp, epochs, slot_names, record)
        encoded = encode_superblock(Superblock(1, body))
        file.pwrite(superblock_offset(0), encoded)
        file.pwrite(superblock_offset(1), encoded)
        file.pwrite(MARKER_OFFSET, encode_marker(Marker(record.clean, 1)))
        file.sync()
        return cls(
            file, _State(body, 1), newest_slot=0, other_torn=False, marker_closed=record.clean
        )

    @classmethod
    def load(cls, file: MetadataFile, name: str, path: str = "") -> Loaded:
        """Load the file after a close or a crash, without writing to it.

        It syncs first. Otherwise it could trust unsynced writes of a crashed process, which a later
        power loss would undo. Raises OSError, or Refused (METADATA_CORRUPT, METADATA_FORMAT,
        METADATA_MISMATCH). `path` is used in the error's advice.
        """
        file.sync()
        choice = _choose(file, name, path)
        body = choice.superblock.body
        if body.volume != name:
            raise errors.other_volume(name, body.volume)
        peers = tuple(slot_name for slot_name in body.slot_names if slot_name)
        maps = Bitmaps.empty(body.facts.size_bytes, peers)
        state = _State(body, choice.superblock.serial)
        reports = list(choice.reports)
        for map_id in _ids_in_use(body.facts):
            bitmap = _bitmap(maps, body.slot_names, map_id)
            region = body.layout.region(map_id)
            epoch = body.epochs[map_id]
            scan = scan_pages(file.pread, region, map_id, epoch, body.facts.node_id, bitmap)
            state.damaged.update(PageKey(map_id, page_no) for page_no in scan.damaged)
            if bitmap is not None:
                reports += _page_reports(_map_title(body.slot_names, map_id), scan)
                bitmap.take_changed()
            if map_id in _DIGEST_MAPS and scan.damaged:
                _keep_intact_uncovered(maps, scan.damaged if map_id == UNCOVERED_ID else set())
            if map_id == TABLED_ID and scan.damaged:
                # A table that was never in force may be stale. The repair makes this durable.
                maps.uncovered.mark_all()
                state.damaged.update(
                    PageKey(UNCOVERED_ID, n) for n in maps.uncovered.take_changed()
                )
        metadata = cls(
            file,
            state,
            newest_slot=choice.slot,
            other_torn=choice.other_torn,
            marker_closed=choice.marker_closed,
        )
        return Loaded(body.facts, maps, reports, metadata)

    @property
    def stamp(self) -> Stamp:
        """The recorded identity of the backing."""
        return self._state.body.stamp

    @property
    def record(self) -> VolumeRecord:
        """The volume record in the newest superblock, as of the last `prepare`."""
        return self._state.body.facts

    @property
    def samples(self) -> Samples:
        """The samples of the backing, as of the last `prepare`."""
        return self._state.body.samples

    @property
    def epochs(self) -> tuple[int, ...]:
        """The epochs by bitmap id, as of the last `prepare`."""
        return self._state.body.epochs

    @property
    def serial(self) -> int:
        """The serial of the newest superblock record, as of the last `prepare`."""
        return self._state.serial

    def set_stamp(self, stamp: Stamp) -> None:
        """Set the backing's stamp. It is stored with the next superblock record."""
        self._state.body = replace(self._state.body, stamp=stamp)

    def set_volume(self, name: str) -> None:
        """Set the volume's name. It is stored with the next superblock record."""
        self._state.body = replace(self._state.body, volume=name)

    def prepare(self, commit: Commit, samples: Samples | None = None) -> Prepared:
        """Compute the writes for a commit. Call it in the order of the commit numbers.

        An emptied bitmap gets a new epoch. Its pages in this commit are written with the new epoch,
        before the superblock. A peer without a slot is given one, which counts as emptying that
        bitmap.

        A superblock record is written if the commit has a volume record, empties a bitmap
        or changes `samples`. If the record does not fit, raises ReplError and changes nothing.

        A commit with a new size must hold all pages with a set bit, and needs `carry_out_in`.
        """
        state = self._state
        assert commit.number > state.number, (commit.number, state.number)
        if self._changes_only_intents(commit, samples):
            return self._prepare_intents(commit)
        volume_record = commit.record or state.body.facts
        assert volume_record.node_id == state.body.facts.node_id
        slot_names = _with_slots(state.body.slot_names, _peers_of(commit, volume_record))
        emptied = {_map_id(slot_names, *item) for item in commit.emptied}
        for slot, (before, after) in enumerate(zip(state.body.slot_names, slot_names, strict=True)):
            if before != after:
                emptied.add(DIRTY_ID + slot)
        epochs = tuple(
            epoch + (map_id in emptied) for map_id, epoch in enumerate(state.body.epochs)
        )
        samples = samples or state.body.samples
        body = replace(
            state.body, facts=volume_record, slot_names=slot_names, epochs=epochs, samples=samples
        )
        if volume_record.size_bytes != body.layout.size_bytes:
            layout = Layout.for_volume(volume_record.size_bytes)
            stamp = replace(body.stamp, size_bytes=volume_record.size_bytes)
            body = replace(body, layout=layout, stamp=stamp)
        has_record = commit.record is not None or bool(emptied) or samples != state.body.samples
        # Only the core knows which damage is listed. Its first commit condemns what these uncover.
        is_opening = commit.number == OPENING_COMMIT
        postponed = {key for key in state.damaged if is_opening and key.map_id in _DIGEST_MAPS}
        repaired = state.damaged - postponed
        condemning_record = self._condemning_record(commit, repaired)
        serial = state.serial + bool(condemning_record) + has_record
        record = _encode_record(Superblock(serial, body)) if has_record else b""

        bits = {
            PageKey(_map_id(slot_names, page.map, page.peer), page.page_no): page.bits
            for page in commit.pages
        }
        repairs = tuple((key, state.body.epochs[key.map_id]) for key in repaired)
        state.damaged = postponed
        state.body, state.serial, state.number = body, serial, commit.number
        early: list[PageWrite] = []
        late: list[PageWrite] = []
        for key, page_bits in bits.items():
            after_record = key.map_id == INTENTS_ID and INTENTS_ID not in emptied
            (late if after_record else early).append(PageWrite(key, epochs[key.map_id], page_bits))
        return Prepared(
            commit.number,
            serial,
            record,
            clean=has_record and volume_record.clean,
            repairs=repairs,
            early=tuple(early),
            late=tuple(late),
            condemning_record=condemning_record,
        )

    def _condemning_record(self, commit: Commit, repaired: set[PageKey]) -> bytes:
        """Return the stored record with the blocks that a commit condemns, if it drops digests.

        Pages precede their record. A crash between them would leave such a block with neither.
        """
        state = self._state
        old = state.body.facts
        new = commit.record
        if new is None or not old.digests_id or new.size_bytes != old.size_bytes:
            return b""
        has_pages = any(page.map is MapName.UNCOVERED for page in commit.pages)
        if not (has_pages or any(key.map_id in _DIGEST_MAPS for key in repaired)):
            return b""
        both = union(ranges_of(old.condemned), ranges_of(new.condemned))
        if both == ranges_of(old.condemned):
            return b""
        facts = old.with_condemned(_edges_of(joined_to(both, RANGES_MAX)))
        return _encode_record(Superblock(state.serial + 1, replace(state.body, facts=facts)))

    def _changes_only_intents(self, commit: Commit, samples: Samples | None) -> bool:
        state = self._state
        is_first = state.number < OPENING_COMMIT  # it may have to repair pages or give out slots
        if is_first or state.damaged or commit.record is not None or commit.emptied:
            return False
        if samples not in (None, state.body.samples):
            return False
        return all(page.map is MapName.INTENTS for page in commit.pages)

    def _prepare_intents(self, commit: Commit) -> Prepared:
        """Like `prepare`, in a tenth of its time. A write waits for each such commit."""
        state = self._state
        state.number = commit.number
        epoch = state.body.epochs[INTENTS_ID]
        late = [
            PageWrite(PageKey(INTENTS_ID, page.page_no), epoch, page.bits) for page in commit.pages
        ]
        return Prepared(
            commit.number, state.serial, b"", clean=False, repairs=(), early=(), late=tuple(late)
        )

    def carry_out(self, prepared: Prepared) -> None:
        """Write a prepared commit and block until it is durable.

        Call it for one commit at a time, in order. The steps are in
        docs/internals/metadata-format.md, "How a commit is written". Raises OSError, after which
        every later call fails too.
        """
        self._begin(prepared)
        if prepared.condemning_record:
            self._condemn(prepared)
        if prepared.repairs or prepared.record:
            self._repair(prepared)
        reopen = bool(prepared.record) and self._marker_closed
        if reopen:
            # Use the previous serial, which both slots still hold.
            marker = encode_marker(Marker(False, prepared.serial - 1))
            self._file.pwrite(MARKER_OFFSET, marker)
            self._marker_closed = False
        if reopen or prepared.early:
            self._write_pages(prepared.early)
            self._file.sync()
        if prepared.record:
            self._write_record(prepared.record)
        if prepared.late:
            self._write_pages(prepared.late)
            self._file.sync()
        if prepared.clean:
            self._write_record(prepared.record)
            self._file.pwrite(MARKER_OFFSET, encode_marker(Marker(True, prepared.serial)))
            self._file.sync()
            self._marker_closed = True
        self._carried_number = prepared.number
        self._usable = True

    def carry_out_in(self, file: MetadataFile, prepared: Prepared) -> None:
        """Like `carry_out`, for a commit with a new size: write it into `file`, and go on there.

        The whole file must read as zeroes. It must get the old file's name only afterwards.
        """
        assert prepared.record and not prepared.late, "a new size comes with all bitmaps"
        self._begin(prepared)
        self._file = file
        self._write_pages(prepared.early)
        file.pwrite(superblock_offset(0), prepared.record)
        file.pwrite(superblock_offset(1), prepared.record)
        file.pwrite(MARKER_OFFSET, encode_marker(Marker(prepared.clean, prepared.serial)))
        file.sync()
        self._newest_slot, self._other_torn, self._marker_closed = 0, False, prepared.clean
        self._carried_number = prepared.number
        self._usable = True

    def _begin(self, prepared: Prepared) -> None:
        if not self._usable:
            raise OSError(errno.EIO, "an earlier metadata write failed; no other follows")
        assert prepared.number > self._carried_number, "commits are carried out in order"
        self._usable = False

    def _condemn(self, prepared: Prepared) -> None:
        """Write the `condemning_record`, before any page changes."""
        self._repair(prepared._replace(repairs=()))
        if self._marker_closed:
            # Use the previous serial, which both slots still hold.
            self._file.pwrite(MARKER_OFFSET, encode_marker(Marker(False, prepared.serial - 2)))
            self._file.sync()
            self._marker_closed = False
        self._write_record(prepared.condemning_record)

    def _repair(self, prepared: Prepared) -> None:
        """Invalidate the pages and the slot that `load` found damaged, before they are rewritten.

        If the rewrite were torn too, the sectors of both torn writes could combine into an intact
        older version. A page would then have fewer bits set than it was loaded with. A slot would
        hold the record of a commit that a crash had undone. Overwriting only the first sector is
        atomic and prevents both.
        """
        layout, node_id = self._state.body.layout, self._state.body.facts.node_id
        clear_slot = bool(prepared.record) and self._other_torn
        if clear_slot:
            self._file.pwrite(superblock_offset(1 - self._newest_slot), bytes(SECTOR_BYTES))
            self._other_torn = False
        # A damaged page of `tabled` uncovers all blocks. It must stay until that is durable.
        for is_last in (False, True):
            repairs = [
                each for each in prepared.repairs if (each[0].map_id == TABLED_ID) == is_last
            ]
            for key, epoch in repairs:
                region = layout.region(key.map_id)
                offset = region.offset + key.page_no * region.page_bytes
                self._file.pwrite(offset, encode_all_set(key, epoch, node_id))
            if repairs or (clear_slot and not is_last):
                self._file.sync()

    def _write_record(self, record: bytes) -> None:
        slot = 1 - self._newest_slot
        self._file.pwrite(superblock_offset(slot), record)
        self._file.sync()
        self._newest_slot = slot

    def _write_pages(self, pages: Iterable[PageWrite]) -> None:
        layout, node_id = self._state.body.layout, self._state.body.facts.node_id
        run, run_offset = bytearray(), 0
        map_id = -1
        for page in sorted(pages):
            if page.key.map_id != map_id:
                map_id = page.key.map_id
                region = layout.region(map_id)
            assert 0 <= page.key.page_no < region.page_count
            offset = region.offset + page.key.page_no * region.page_bytes
            if run and (offset != run_offset + len(run) or len(run) >= WRITE_BYTES_MAX):
                self._file.pwrite(run_offset, bytes(run))
                run.clear()
            if not run:
                run_offset = offset
            run += encode_page(page.key, page.epoch, node_id, page.bits)
        if run:
            self._file.pwrite(run_offset, bytes(run))


@dataclass(slots=True)
class Loaded:
    """The result of loading a metadata file."""

    record: VolumeRecord
    maps: Bitmaps
    #: Messages that describe any damage found and how it was handled. Empty if there was none.
    reports: list[str]
    metadata: Metadata


def read_body(file: MetadataFile, name: str) -> Body:
    """Return the newest record's body, whichever volume it names. Raises like `Metadata.load`."""
    return _choose(file, name, "").superblock.body


def _choose(file: MetadataFile, name: str, path: str) -> Choice:
    slots_raw = (
        file.pread(superblock_offset(0), SUPERBLOCK_SLOT_BYTES),
        file.pread(superblock_offset(1), SUPERBLOCK_SLOT_BYTES),
    )
    try:
        return choose_superblock(file.pread(MARKER_OFFSET, SECTOR_BYTES), slots_raw)
    except OtherVersion as error:
        raise errors.other_format(name, error.version, FORMAT_VERSION) from error
    except FormatError as error:
        raise errors.corrupt_metadata(name, path, str(error)) from error


def _edges_of(ranges: Differences) -> tuple[int, ...]:
    return tuple([at for each in ranges for at in each[:2]])


def _encode_record(superblock: Superblock) -> bytes:
    """Encode the record. If it is too long, drop the permit texts of older generations.

    Those texts are only informational. If it is still too long, join the closest condemned
    ranges. Raises ReplError if the record does not fit even then.
    """
    try:
        return encode_superblock(superblock)
    except FormatError:
        record = superblock.body.facts
        short = (*record.lineage[:1], *(replace(entry, permit="") for entry in record.lineage[1:]))
    body = replace(superblock.body, facts=replace(record, lineage=short))
    with contextlib.suppress(FormatError):
        return encode_superblock(replace(superblock, body=body))
    joined = joined_to(ranges_of(record.condemned), _CONDEMNED_RANGES_KEPT)
    body = replace(body, facts=body.facts.with_condemned(_edges_of(joined)))
    try:
        return encode_superblock(replace(superblock, body=body))
    except FormatError as error:
        raise errors.no_space(body.volume, len(record.lineage), str(error)) from error


def _peers_of(commit: Commit, record: VolumeRecord) -> list[str]:
    names = [peer.name for peer in record.peers]
    names += [page.peer for page in commit.pages if page.map is MapName.DIRTY]
    names += [peer for map_name, peer in commit.emptied if map_name is MapName.DIRTY]
    return names


def _with_slots(slot_names: tuple[str, ...], peers: Iterable[str]) -> tuple[str, ...]:
    """Return the slot table with a slot for each peer. The caller must ensure that they fit.

    The slot of a name that is not among `peers` is used again.
    """
    names, wanted = list(slot_names), list(peers)
    for peer in wanted:
        assert peer, "a dirty map belongs to a named peer"
        if peer not in names:
            free = [slot for slot, name in enumerate(names) if name not in wanted]
            assert free, f"no slot is left for the dirty map of {peer}"
            names[free[0]] = peer
    return tuple(names)


def _map_id(slot_names: tuple[str, ...], map_name: MapName, peer: str) -> int:
    if map_name is MapName.DIRTY:
        return DIRTY_ID + slot_names.index(peer)
    assert not peer, f"{map_name} has no peer"
    return _MAPS[map_name][0]


def _ids_in_use(record: VolumeRecord) -> list[int]:
    """Return the ids of the bitmaps that mean something. An older file ends before the others."""
    ids = list(range(CHANGED_ID))
    ids += [CHANGED_ID] if record.snapshots_id else []
    return ids + ([UNCOVERED_ID, TABLED_ID] if record.digests_id else [])


def _bitmap(maps: Bitmaps, slot_names: tuple[str, ...], map_id: int) -> Bitmap | None:
    if DIRTY_ID <= map_id < CHANGED_ID:
        return maps.dirty.get(slot_names[map_id - DIRTY_ID])
    return {
        INTENTS_ID: maps.intents,
        REMAINING_ID: maps.remaining,
        CHANGED_ID: maps.changed,
        UNCOVERED_ID: maps.uncovered,
        TABLED_ID: maps.tabled,
    }[map_id]


def _map_title(slot_names: tuple[str, ...], map_id: int) -> str:
    return dict(_MAPS.values()).get(map_id) or f"dirty map of {slot_names[map_id - DIRTY_ID]}"


def _keep_intact_uncovered(maps: Bitmaps, damaged_pages: set[int]) -> None:
    if maps.intact_uncovered is None:
        maps.intact_uncovered = maps.uncovered.copy()
    for page_no in damaged_pages:
        maps.intact_uncovered.replace_page(page_no, bytes(maps.uncovered.page_bytes))


def _page_reports(title: str, scan: PageScan) -> list[str]:
    return [
        f"{title}: {count} page{'s' if count > 1 else ''} {problem}, read as all set"
        for problem, count in scan.problems.items()
    ]
