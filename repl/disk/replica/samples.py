"""Checksums of a few pieces of the backing, used to verify its content at the next start.

A tag or a serial number does not show that a backing was restored from an older image, and many
virtual disks have no serial number. docs/internals/backing-identity.md, "Samples", gives the rules
and explains why a crash cannot make the right disk fail the check.

Invariant: a stored sample outside the stored write intents matches the durable content of its
piece. A sample under an intent may be out of date, unless the record is `sealed`. The pins
are the evidence that is left then (`repl/disk/replica/pins.py`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache

from crc32c import crc32c

from repl.core.model.bitmap import Bitmap
from repl.core.model.outbox import Commit, MapName
from repl.core.model.pins import PIN_BYTES, ROUND_PINS
from repl.core.model.record import VolumeRecord, extent_shift_for
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import stored_digests_of
from repl.disk.replica.metadata.format import PIECE_BYTES, Sample, Samples
from repl.disk.replica.pins import PinnedBlocks, touched
from repl.disk.replica.rot import Reading

#: Where filesystems, LVM, md, LUKS and partition tables keep their headers. The last piece of the
#: volume is sampled too.
HEADER_OFFSETS = (0, PIECE_BYTES, 1 << 20)
#: The number of evenly spaced pieces sampled on a backing without a tag or a serial number.
SPREAD_PIECES = 64
#: The number of most recently written pieces that are sampled. Up to as many older samples are kept
#: too, if their pieces are not all zeroes.
RECENT_PIECES = 8
#: The most written pieces that may wait for their intent to clear. The oldest are dropped first.
PENDING_PIECES_MAX = 256


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing a backing with its samples. Unreadable pieces are not counted."""

    #: Offsets of the pieces that differ although no write can have changed them.
    changed: tuple[int, ...]
    equal: int
    #: Whether a piece that is not all zeroes matched, which shows that this is the right disk.
    recognised: bool
    #: Whether such a piece is binding too.
    proven: bool
    #: Whether a piece that had data under an intent is all zeroes now.
    went_blank: bool
    #: All binding samples and pins.
    readings: tuple[Reading, ...]


class Sampler:
    """The samples of one backing, kept valid across commits. Use it from one thread at a time."""

    def __init__(
        self,
        backing: Backing,
        stored: Samples,
        record: VolumeRecord,
        intents: Bitmap,
        *,
        spread: bool,
    ) -> None:
        """Start from the stored state. Set `spread` for a backing with no tag or serial number."""
        self._backing = backing
        self._stored = stored
        self._record = record
        #: The write intents as stored on disk. The core's bitmap runs ahead of this copy.
        self._intents = intents.copy()
        self._spread = spread
        self._fixed = _fixed_offsets(backing.size_bytes, spread=spread)
        #: By offset, oldest first.
        self._pieces = {sample.offset: sample for sample in stored.pieces}
        self._pinned = {sample.offset: sample for sample in stored.pins}
        #: The number of the last round, counted on from those in the stored samples.
        self._round = max([1, *(each.since for each in (*stored.pieces, *stored.pins))])
        #: By offset: the last round after which a piece is known to have had its sampled content.
        self._steady: dict[int, int] = {}
        #: Offsets of written pieces that have no current sample, oldest first.
        self._pending: dict[int, None] = {}
        self._started = False
        self.pins = PinnedBlocks(self._read_block, stored)
        #: The pins of the last commit. The core keeps this dict, so it is replaced, never changed.
        self.pin_table = self.pins.table
        #: The ranges (offset, length) that are listed, or that a repair changes. Any thread may
        #: replace the list. From the next commit on, no sample lies in them.
        self.exempt: list[tuple[int, int]] = []
        #: The `exempt` of the last round. None if the samples have changed since.
        self._stored_exempt: list[tuple[int, int]] | None = None
        #: Whether that round only set intents. More such commits need no round of their own.
        self._has_only_marked = False

    def compare(self) -> Comparison:
        """Read the sampled pieces and compare them. Call it before the first commit."""
        changed, equal, recognised, proven, went_blank = [], 0, False, False, False
        readings = []
        for offset, sample in self._pieces.items():
            data = self._read(offset, PIECE_BYTES)
            found = None if data is None else crc32c(data)
            if is_binding := self._stored.sealed or not self._is_marked(offset):
                readings.append(Reading(sample, data))
            if data is not None and found == sample.crc32c:
                equal += 1
                self._pieces[offset] = _with_digests(sample, data)
                self._steady[offset] = self._round if is_binding else sample.since
                if not self._is_blank(offset, sample.crc32c):
                    recognised, proven = True, proven or is_binding
            elif found is not None and is_binding:
                changed.append(offset)
            elif found is not None:
                went_blank = went_blank or self._is_blank(offset, found)
        for offset, sample in self._pinned.items():
            data = self._read_block(offset)
            readings.append(Reading(sample, data))
            if data is not None and crc32c(data) == sample.crc32c:
                self._pinned[offset] = _with_digests(sample, data)
        return Comparison(tuple(changed), equal, recognised, proven, went_blank, tuple(readings))

    def forget(self) -> None:
        """Drop all samples; the next commit takes new ones."""
        self._pieces.clear()
        self.pins.forget()
        self._stored_exempt = None

    def on_resized(self) -> None:
        """Take the backing's new size. Call it just before the commit that stores that size."""
        size_bytes = self._backing.size_bytes
        # A last piece that was cut short has another length now.
        whole_end = min(size_bytes, self._intents.size_bytes) // PIECE_BYTES * PIECE_BYTES
        self._pieces = {at: sample for at, sample in self._pieces.items() if at < whole_end}
        self._intents.resize(size_bytes, extent_shift_for(size_bytes))
        self._fixed = _fixed_offsets(size_bytes, spread=self._spread)
        self._started = False
        self._stored_exempt = None

    def samples_for(self, commit: Commit, *, idle: bool) -> Samples:
        """Return the samples to store with this commit. May read and sync the backing.

        Pass `idle` only if no write is in flight or waiting. A clean close is sealed only then.
        """
        exempt = self.exempt  # before any read, because the repair may end during this call
        self._note_writes()
        clears = self._clears_intents(commit)
        has_more = clears or idle or commit.record is not None or commit.pins is not None
        only_marks = not has_more and exempt is self._stored_exempt
        if only_marks and self._has_only_marked:
            # As most commits, and a write waits for each. The last round has done all there is.
            self._apply_intents(commit)
            return self._stored
        self._has_only_marked = only_marks
        self._stored_exempt = exempt
        return self._sample_round(commit, exempt, clears=clears, idle=idle)

    def _sample_round(
        self, commit: Commit, exempt: list[tuple[int, int]], *, clears: bool, idle: bool
    ) -> Samples:
        before, self._record = self._record, commit.record or self._record
        self._round += 1
        # A write to a piece without an intent waits for this commit at least.
        self._steady |= {at: self._round for at in self._pieces if not self._is_marked(at)}
        adopted = before.fresh and not self._record.fresh
        if commit.pins is not None or adopted:
            self.pins.take(self.pins.table if commit.pins is None else commit.pins, anew=adopted)
        if not adopted:
            self._seed_pins()  # before this commit's intents, which may cover every sample
        previous = self._intents.copy() if clears else None
        self._apply_intents(commit)
        seal = idle and self._record.clean and self._flush()
        due: list[int] = []
        if previous is not None or seal:
            was_marked = previous or self._intents
            known = (*self._fixed, *self._pieces)
            due += [offset for offset in known if was_marked.any_in(offset, 1)]
            due += [offset for offset in self._pending if seal or not self._is_marked(offset)][
                -RECENT_PIECES:
            ]
        if adopted:
            # The operator has adopted the current content, and it is already synced.
            due += (*self._fixed, *self._pieces)
        if not self._started:
            missing = [offset for offset in self._fixed if offset not in self._pieces]
            # An image that was copied into place has no write intents and may not be durable yet,
            # so sync it before sampling.
            if missing and (before.known_zeroes or not before.fresh or self._flush()):
                due += missing
            self._started = True
        self._take(offset for offset in due if seal or not self._is_marked(offset))
        self._seed_pins()
        self.pins.drop([*exempt, (self._backing.size_bytes, 1 << 62)])
        for piece in touched(self._pieces, PIECE_BYTES, exempt):
            del self._pieces[piece]
        described = {pin.offset: self._described(pin) for pin in self.pins.into(self._stored).pins}
        self.pins.drop([(at, PIN_BYTES) for at, pin in described.items() if pin is None])
        stored = self.pins.into(self._stored)
        self._pinned = {at: pin for at, pin in described.items() if pin is not None}
        pieces, pins = tuple(self._pieces.values()), tuple(self._pinned.values())
        self._stored = replace(stored, pieces=pieces, pins=pins, sealed=seal)
        self.pin_table = self.pins.table
        return self._stored

    def _described(self, pin: Sample) -> Sample | None:
        """Return a pin with its digest and its round. None if its block was misread."""
        known = self._pinned.get(pin.offset)
        if known is not None and known.crc32c == pin.crc32c:
            return known
        pin, data = replace(pin, since=self._round), self._read_block(pin.offset)
        if data is None:
            return pin
        # Both reads so far may have come from the same wrong page in the cache.
        if crc32c(data) != pin.crc32c or self._is_misread(pin.offset, data):
            return None
        return _with_digests(pin, data)

    def _note_writes(self) -> None:
        written = self._backing.written_offsets
        for _ in range(len(written)):
            offset = written.popleft() // PIECE_BYTES * PIECE_BYTES
            self._pending.pop(offset, None)
            self._pending[offset] = None
        while len(self._pending) > PENDING_PIECES_MAX:
            del self._pending[next(iter(self._pending))]

    def _clears_intents(self, commit: Commit) -> bool:
        if (MapName.INTENTS, "") in commit.emptied:
            return True
        for page in commit.pages:
            if page.map is MapName.INTENTS:
                stored = int.from_bytes(self._intents.page(page.page_no))
                if stored & ~int.from_bytes(page.bits):
                    return True
        return False

    def _apply_intents(self, commit: Commit) -> None:
        if (MapName.INTENTS, "") in commit.emptied:
            self._intents.clear_all()
        for page in commit.pages:
            if page.map is MapName.INTENTS:
                self._intents.replace_page(page.page_no, page.bits)

    def _take(self, offsets: Iterable[int]) -> None:
        """Resample these pieces, and drop the oldest samples beyond the limit."""
        taken = dict.fromkeys(offsets)
        if not taken:
            return
        for offset in taken:
            sample = self._sample(offset)
            if sample is None or offset in self._pending:
                self._pieces.pop(offset, None)  # reinserted below as the newest
            if sample is not None:
                self._pieces[offset] = sample
        self._pending = {
            offset: None
            for offset in self._pending
            if offset not in taken and self._is_marked(offset)
        }
        recent = [offset for offset in self._pieces if offset not in self._fixed]
        older = recent[:-RECENT_PIECES]
        data = [at for at in older if not self._is_blank(at, self._pieces[at].crc32c)]
        for offset in set(older) - set(data[-RECENT_PIECES:]):
            del self._pieces[offset]
        self._steady = {
            at: self._round if at in taken else self._steady.get(at, 0) for at in self._pieces
        }

    def _sample(self, offset: int) -> Sample | None:
        """Read a piece, and return its new sample. None if it is unreadable or misread."""
        if (data := self._read(offset, PIECE_BYTES)) is None:
            return None
        checksum, old = crc32c(data), self._pieces.get(offset)
        if old is None or old.crc32c != checksum:
            if self._is_misread(offset, data):
                return None
            after = 0 if old is None else self._steady.get(offset, 0)
            return _with_digests(Sample(offset, checksum, since=self._round, after=after), data)
        # Writes may have changed it and changed it back, so a recent image may differ here.
        return replace(old, since=self._round) if offset in self._pending else old

    def _seed_pins(self) -> None:
        """If no block with data is pinned, pin some from the pieces outside the write intents.

        A write to those waits for the commit, and the core learns of the pins when that ends. This
        gives evidence to an adopted image, and to a volume from a version without pins.
        """
        if self.pins.has_data:
            return
        usable = [
            offset
            for offset, sample in self._pieces.items()
            if not (self._is_blank(offset, sample.crc32c) or self._is_marked(offset))
        ]
        for piece in usable[-ROUND_PINS:]:
            # The first block of a header is the likeliest to be rewritten.
            for offset in reversed(range(piece, piece + self._length(piece), PIN_BYTES)):
                block = self._read_block(offset)
                if block is not None and any(block) and not self._is_misread(offset, block):
                    self.pins.add(offset, crc32c(block))
                    break

    def _flush(self) -> bool:
        """Sync the backing and return whether that succeeded.

        A failure needs no report here: the next sync by `DataPath` fails too, and reports it.
        """
        with contextlib.suppress(OSError):
            self._backing.sync()
            return True
        return False

    def _read(self, offset: int, length: int) -> bytes | None:
        piece = bytearray(min(length, self._backing.size_bytes - offset))
        try:
            self._backing.preadv([piece], offset)
        except OSError:
            return None  # a bad sector says nothing about which disk this is
        return bytes(piece)

    def _is_misread(self, offset: int, data: bytes) -> bool:
        """Return whether a second read differs. Its sample would get the right disk refused."""
        with contextlib.suppress(OSError):
            if not data.startswith(self._backing.read_uncached(offset, len(data))):
                self._backing.forget_folios(offset, len(data))
                return True
        return False

    def _read_block(self, offset: int) -> bytes | None:
        block = self._read(offset, PIN_BYTES) if offset < self._backing.size_bytes else None
        return None if block is None else block.ljust(PIN_BYTES, b"\0")

    def _length(self, offset: int) -> int:
        return min(PIECE_BYTES, self._backing.size_bytes - offset)

    def _is_marked(self, offset: int) -> bool:
        return self._intents.is_set(offset >> self._intents.block_shift)

    def _is_blank(self, offset: int, checksum: int) -> bool:
        return checksum == _checksum_of_zeroes(self._length(offset))


def _with_digests(sample: Sample, data: bytes) -> Sample:
    return replace(sample, digests=stored_digests_of(data).hex())


def _fixed_offsets(size_bytes: int, *, spread: bool) -> dict[int, None]:
    """Return the pieces that are always sampled, as an ordered set."""
    pieces = -(-size_bytes // PIECE_BYTES)
    offsets = [*HEADER_OFFSETS, (pieces - 1) * PIECE_BYTES]
    if spread:
        offsets += [pieces * step // SPREAD_PIECES * PIECE_BYTES for step in range(SPREAD_PIECES)]
    return dict.fromkeys(offset for offset in sorted(offsets) if offset < size_bytes)


@cache
def _checksum_of_zeroes(length: int) -> int:
    return crc32c(bytes(length))
