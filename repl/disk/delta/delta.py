"""A delta: the blocks in which one image of a volume differs from another, in one file.

Blocks are appended to a log in batches that check themselves, so saving takes one sync. The index,
which finds a block in the log, is written later, at a checkpoint. A block never changes once the
delta has it. docs/internals/snapshot-format.md has the bytes and the reasons.

One thread may write while others read. Every method blocks, and raises OSError.
"""

from __future__ import annotations

import errno
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from crc32c import crc32c

from nbdserver.linux.shortage import SyncFailed
from nbdserver.linux.transfers import Buffer
from repl.disk.delta import format as formats
from repl.disk.delta.files import File, sync_or_fail
from repl.disk.delta.format import (
    ABSENT,
    BATCH_BLOCKS_MAX,
    BLOCK_BYTES,
    FILE_BYTES_MAX,
    FORMAT_VERSION,
    NOTICED_BLOCKS_MAX,
    PAGE_BLOCKS,
    PAGE_BYTES,
    SECTOR_BYTES,
    SUM_BITS,
    SUM_MASK,
    ZERO_BLOCK,
    ZERO_SUM,
    ZEROES,
    AppendNotice,
    Batch,
    Checkpoint,
    Damaged,
    Gone,
    Layout,
    Saved,
    Spoiled,
)

try:
    import repl.disk.delta._append as _in_c
except ImportError:  # an installation without a compiler
    _in_c = None

#: A checkpoint is due at this many changed pages of the index, which are kept in memory,
CHANGED_PAGES_MAX = 1024
#: or when this much of the log would have to be read after a crash.
UNINDEXED_BYTES_MAX = 256 << 20
#: `discard` frees at most this much itself, because a write waits for it.
DISCARD_BYTES = 256 << 20
#: The durable log leaves the page cache in steps of this size. Memory that is used again at once
#: costs less than fresh memory, and freeing much of it at a time stalls a virtual machine's disk.
CACHED_BYTES: Final = 4 << 20
#: A small append allocates this much behind itself. The syncs of the next ones change no metadata.
AHEAD_BYTES: Final = 256 << 10
AHEAD_BATCH_BYTES_MAX: Final = AHEAD_BYTES // 8
_SCAN_BYTES: Final = 1 << 20

#: (first block, data): whole blocks.
Piece = tuple[int, Buffer]
#: Makes the lacking blocks of some pieces durable, or returns False and leaves the delta as it was.
QuickAppend = Callable[[list[Piece]], bool]


class QuickTerms(NamedTuple):
    """What `_append.c` must know of a delta, besides the length of its log."""

    fd: int
    salt: int
    log_offset: int
    block_count: int
    #: A batch up to the second size must end within the zeroes behind the log.
    allocated_length: int
    allocated_batch_bytes_max: int
    length_max: int
    changed: dict[int, list[int]]
    page_that_lacks: Callable[[int], list[int] | None]


class Delta:
    """An open delta. Use `create` or `open` to get one. `salt` tells it from every other."""

    def __init__(self, file: File, salt: int, layout: Layout, checkpoint: Checkpoint) -> None:
        self._file = file
        self._salt = salt
        self._layout = layout
        self._checkpoint_number = checkpoint.number
        self._indexed_length = checkpoint.length
        #: The durable length of the log.
        self.length = checkpoint.length
        self.block_count = layout.block_count
        #: Held while the next two gain or lose a page, and while a stored page is read.
        self._lock = threading.Lock()
        self._directory = bytearray(checkpoint.directory)
        self._changed: dict[int, list[int]] = {}
        self._page_count = int.from_bytes(checkpoint.directory, "little").bit_count()
        self._is_discarded = False
        #: How much of the log has left the page cache, and where the zeroes behind the log end.
        self._uncached_length = self._allocated_length = 0

    @classmethod
    def create(cls, file: File, salt: int, size_bytes: int, version: int = FORMAT_VERSION) -> Delta:
        """Make an empty file an empty delta, durably."""
        layout = Layout(size_bytes, version)
        checkpoint = Checkpoint(0, 0, bytes(layout.directory_bytes))
        file.write([formats.encode_checkpoint(layout, salt, checkpoint)], layout.slot_offset(0))
        file.sync()
        return cls(file, salt, layout, checkpoint)

    @classmethod
    def open(
        cls,
        file: File,
        salt: int,
        size_bytes: int,
        length_min: int,
        read_backing: Callable[[int], Buffer] | None = None,
    ) -> Delta:
        """Open a delta after a crash or a close. Raises Damaged if it has lost a durable batch.

        length_min: a length of the log that is known to have been durable.
        read_backing: for a delta whose base is the backing, returns one of the backing's blocks.
        """
        # A killed process may have left writes in the page cache, also ones that have failed.
        sync_or_fail(file)
        file.forget_cached(0)
        delta = cls.observe(file, salt, size_bytes)
        delta._recover(length_min, read_backing)
        return delta

    @property
    def used_bytes(self) -> int:
        """About the space that the file takes."""
        return self.length + self._page_count * PAGE_BYTES + self._layout.index_offset

    def discard(self) -> None:
        """Free space now, which a removed file otherwise keeps until it is closed.

        The file must be void also after a power loss. From now on, reads raise Gone.
        """
        self._is_discarded = True
        self._file.truncate(max(0, self._file.size_bytes() - DISCARD_BYTES))

    # Reading.

    def _read(self, offset: int, length: int) -> bytes:
        raw = self._file.read(offset, length)
        if self._is_discarded:
            raise Gone
        return raw

    def has_page(self, page_no: int) -> bool:
        """Return whether the delta has any of the `PAGE_BLOCKS` blocks of this page."""
        is_inside = page_no < self._layout.page_count
        return is_inside and bool(self._directory[page_no >> 3] >> (page_no & 7) & 1)

    def next_page(self, page_no: int) -> int | None:
        """Return the first page from `page_no` on of which the delta has a block, or None."""
        for start in range(page_no >> 3, len(self._directory), PAGE_BYTES):
            skipped = max(0, page_no - start * 8)
            if (
                bits := int.from_bytes(self._directory[start : start + PAGE_BYTES], "little")
                >> skipped
            ):
                return start * 8 + skipped + (bits & -bits).bit_length() - 1
        return None

    def page(self, page_no: int) -> list[int]:
        """Return the entries of a page, which the caller must not change. Raises Damaged."""
        with self._lock:
            return self._page(page_no)

    def _page(self, page_no: int) -> list[int]:
        if (entries := self._changed.get(page_no)) is not None:
            return entries
        if not self.has_page(page_no):
            return [ABSENT] * PAGE_BLOCKS
        raw = self._read(self._layout.index_offset + page_no * PAGE_BYTES, PAGE_BYTES)
        return formats.decode_page(self._salt, page_no, raw)

    def read(self, entries: Sequence[int]) -> list[Buffer]:
        """Return the blocks that these entries describe. Raises Damaged."""
        blocks = self._read_unchecked(entries)
        for entry, data in zip(entries, blocks, strict=True):
            if entry != ZEROES and crc32c(data) & SUM_MASK != entry & SUM_MASK:
                if _was_saved_as(data, entry & SUM_MASK):
                    raise Spoiled("the replica was damaged where a block was saved")
                raise Damaged("a saved block does not match its checksum")
        return blocks

    def forget_cached(self) -> None:
        """Make the next reads go to the disk."""
        self._file.forget_cached(0)

    def _read_unchecked(self, entries: Sequence[int]) -> list[Buffer]:
        blocks: list[Buffer] = []
        step = BLOCK_BYTES // SECTOR_BYTES
        while (first := len(blocks)) < len(entries):
            if entries[first] == ZEROES:
                blocks.append(ZERO_BLOCK)
                continue
            sector, count = entries[first] >> SUM_BITS, 1
            while first + count < len(entries):
                if entries[first + count] >> SUM_BITS != sector + count * step:
                    break
                count += 1
            length = count * BLOCK_BYTES
            # The checksum of a block that the file has lost does not match.
            view = memoryview(self._read(sector * SECTOR_BYTES, length).ljust(length, b"\0"))
            blocks += [view[at : at + BLOCK_BYTES] for at in range(0, length, BLOCK_BYTES)]
        return blocks

    # Writing.

    def lacking(self, pieces: Iterable[Piece]) -> list[Saved]:
        """Return the blocks among the pieces that the delta lacks, each once, for `append`."""
        lacking: list[Saved] = []
        if _in_c is not None:
            known = self.block_count, self._changed, self._directory
            lacking = _in_c.lacking(pieces, *known, self.page)
            return lacking
        wanted = _Wanted(self)
        for first, data in pieces:
            view = memoryview(data)
            for index in range(len(view) // BLOCK_BYTES):
                if wanted.takes(first + index):
                    block = view[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
                    checksum = crc32c(block) & SUM_MASK
                    is_zeroes = checksum == ZERO_SUM and bytes(block) == ZERO_BLOCK
                    lacking.append((first + index, checksum, None if is_zeroes else block))
        return lacking

    def lacking_of(self, other: Delta, start: int) -> tuple[list[Saved], int]:
        """Return the blocks that this delta lacks of `other`'s batch at `start`, and its end.

        A damaged block keeps its checksum, so that it stays recognisable. Raises Damaged.
        """
        if (batch := other._batch_at(start)) is None:
            raise Damaged("a record of a log is damaged")
        wanted = _Wanted(self)
        pairs = [
            pair for pair in zip(batch.blocks, batch.entries, strict=True) if wanted.takes(pair[0])
        ]
        blocks = other._read_unchecked([entry for _block, entry in pairs])
        return [
            (block, entry & SUM_MASK, None if entry == ZEROES else data)
            for (block, entry), data in zip(pairs, blocks, strict=True)
        ], batch.end

    def append(self, blocks: list[Saved], syncs: bool = True, allocates: bool = False) -> None:
        """Add blocks that the delta lacks, durably.

        With `allocates`, it may take `AHEAD_BYTES` more space.
        Without `syncs`, the file must not be opened after a crash until `sync` has returned.
        After a lack of space that is no SyncFailed, the delta is as before. After any other error,
        it must not be used any more.
        """
        if not blocks:
            return
        self._checkpoint_if_due()
        batches: list[Batch] = []
        end = self.length
        try:
            if allocates and syncs:
                self._allocate(len(blocks))
            for first in range(0, len(blocks), BATCH_BLOCKS_MAX):
                batches.append(self._write_batch(end, blocks[first : first + BATCH_BLOCKS_MAX]))
                end = batches[-1].end
            if syncs and self._layout.notices_bytes:
                self._give_notice(blocks, end)
        except SyncFailed:
            raise
        except OSError:
            self._cut_off()
            raise
        if syncs:
            sync_or_fail(self._file)
        for batch in batches:
            self._index(batch)
        if syncs and end - self._uncached_length >= CACHED_BYTES:
            # The kernel keeps a large folio that a range's end divides, so the ranges overlap.
            # The last page stays, or the next append would have to read it from the disk.
            start = max(0, self._uncached_length - CACHED_BYTES)
            self._uncached_length = end - end % PAGE_BYTES
            self._file.forget_cached(self._layout.log_offset + start, self._uncached_length - start)

    def append_untorn(self, blocks: list[Saved]) -> None:
        """Like `append`, for blocks that differ from the backing's.

        `open` would take a torn batch of them for a lost one. So no header is written before its
        data is durable, and no notice lists them. A lack of space may leave some of them added.
        """
        for first in range(0, len(blocks), BATCH_BLOCKS_MAX):
            self._checkpoint_if_due()
            own = blocks[first : first + BATCH_BLOCKS_MAX]
            try:
                batch = self._write_batch(self.length, own, is_header_last=True)
            except SyncFailed:
                raise
            except OSError:
                self._cut_off()
                raise
            sync_or_fail(self._file)
            self._index(batch)
        if self._layout.notices_bytes:
            self._confirm()

    def _checkpoint_if_due(self) -> None:
        if (
            len(self._changed) >= CHANGED_PAGES_MAX
            or self.length - self._indexed_length >= UNINDEXED_BYTES_MAX
        ):
            self.checkpoint()

    def quick_append(self, size_bytes: int) -> QuickAppend | None:
        """Return a cheaper way to make small appends of so many bytes in all, if there is one.

        It holds until the next other call that changes the delta. It raises only SyncFailed.
        """
        layout = self._layout
        if _in_c is None or not layout.notices_bytes or (fd := self._file.fileno()) is None:
            return None
        terms = QuickTerms(
            fd=fd,
            salt=self._salt,
            log_offset=layout.log_offset,
            block_count=self.block_count,
            allocated_length=self._allocated_length,
            allocated_batch_bytes_max=AHEAD_BATCH_BYTES_MAX,
            length_max=min(self.length + size_bytes, FILE_BYTES_MAX - layout.log_offset),
            changed=self._changed,
            page_that_lacks=self._page_that_lacks,
        )
        return partial(self._append_quickly, terms)

    def _page_that_lacks(self, block: int) -> list[int] | None:
        """Like `_page_to_change`, or return None if the delta has this block."""
        page_no, index = divmod(block, PAGE_BLOCKS)
        if self.has_page(page_no) and self.page(page_no)[index] != ABSENT:
            return None
        return self._page_to_change(page_no)

    def _append_quickly(self, terms: QuickTerms, pieces: list[Piece]) -> bool:
        if len(self._changed) >= CHANGED_PAGES_MAX:
            return False
        try:
            length = _in_c.append(terms, self.length, pieces)
        except SyncFailed:
            raise
        except OSError:  # `append` meets it again, and knows whether to wait
            self._cut_off()
            return False
        if length is None:
            return False
        self.length = length
        return True

    def has_allocated(self, count: int) -> bool:
        """Return whether an append of so many blocks fits into the zeroes behind the log."""
        return self.length + _batch_bytes(count) <= self._allocated_length

    def _allocate(self, count: int) -> None:
        """Put zeroes behind the log for an append of so many blocks, and for those that follow."""
        if _batch_bytes(count) <= AHEAD_BATCH_BYTES_MAX and not self.has_allocated(count):
            self._allocated_length = self.length + AHEAD_BYTES
            self._file.write([bytes(AHEAD_BYTES)], self._layout.log_offset + self.length)

    def release_ahead(self) -> bool:
        """Free the zeroes behind the log, and return whether there were any.

        Unlike `_cut_off`, this may fail for lack of space without harm, because only zeroes stay.
        """
        if self._allocated_length <= self.length:
            return False
        self._allocated_length = 0
        self._file.truncate(self._layout.log_offset + self.length)
        return True

    def _give_notice(self, blocks: list[Saved], end: int) -> None:
        """Record an append outside the log, so that `open` notices if the log loses its end."""
        durable_length = self.length
        if len(blocks) > NOTICED_BLOCKS_MAX:
            sync_or_fail(self._file)  # a durable length needs no list of blocks
            durable_length = end
            blocks = []
        self._file.write([formats.encode_notices(self._salt, durable_length, end, blocks)], 0)

    def sync(self) -> None:
        sync_or_fail(self._file)

    def _cut_off(self) -> None:
        """Remove what lies behind the log, durably, so that no crash mixes it into a new batch."""
        self._allocated_length = 0
        try:
            self._file.truncate(min(self._file.size_bytes(), self._layout.log_offset + self.length))
            self._file.sync()
        except OSError as error:
            raise SyncFailed(error.errno, error.strerror) from error

    def _write_batch(
        self, start: int, blocks: list[Saved], *, is_header_last: bool = False
    ) -> Batch:
        log_offset = self._layout.log_offset
        if log_offset + start + _batch_bytes(len(blocks)) > FILE_BYTES_MAX:
            raise OSError(errno.ENOSPC, "a file has reached the size that its format allows")
        encode = formats.encode_batch
        buffers, end, numbers, entries = encode(self._salt, log_offset, start, self.length, blocks)
        if is_header_last:
            header, *data = buffers
            if data:
                self._file.write(data, log_offset + start + len(header))
            sync_or_fail(self._file)
            buffers = [header]
        self._file.write(buffers, log_offset + start)
        return Batch(start, end, self.length, numbers, entries)

    def _index(self, batch: Batch) -> None:
        changed = self._changed
        for block, entry in zip(batch.blocks, batch.entries, strict=True):
            page_no = block // PAGE_BLOCKS
            entries = changed.get(page_no) or self._page_to_change(page_no)
            entries[block - page_no * PAGE_BLOCKS] = entry
        self.length = batch.end

    def _page_to_change(self, page_no: int) -> list[int]:
        """Add a page to the changed ones, and return its entries. Raises Damaged."""
        bit = 1 << (page_no & 7)
        with self._lock:
            if self._directory[page_no >> 3] & bit:
                entries = self._changed[page_no] = self._page(page_no)
            else:
                entries = self._changed[page_no] = [ABSENT] * PAGE_BLOCKS
                self._page_count += 1
                self._directory[page_no >> 3] |= bit
        return entries

    @property
    def is_indexed(self) -> bool:
        """Whether `checkpoint` has nothing to do."""
        return self._indexed_length == self.length

    def checkpoint(self) -> None:
        """Write the changed pages of the index, and then the checkpoint that names them."""
        if self.is_indexed:
            return
        layout = self._layout
        self.release_ahead()  # a closed delta never uses that space
        # A reader takes these pages from memory meanwhile.
        for page_no in sorted(self._changed):
            page = formats.encode_page(self._salt, page_no, self._changed[page_no])
            self._file.write([page], layout.index_offset + page_no * PAGE_BYTES)
        sync_or_fail(self._file)
        checkpoint = Checkpoint(self._checkpoint_number + 1, self.length, bytes(self._directory))
        slot = formats.encode_checkpoint(layout, self._salt, checkpoint)
        # This needs no sync. The log is read again if it is lost, and the sync above precedes the
        # next write to the other slot.
        self._file.write([slot], layout.slot_offset(checkpoint.number))
        self._file.forget_cached(layout.log_offset)
        self._checkpoint_number, self._indexed_length = checkpoint.number, self.length
        with self._lock:
            self._changed = {}

    # Reading from another process, which changes nothing in the file.

    @classmethod
    def observe(cls, file: File, salt: int, size_bytes: int) -> Delta:
        """Return the delta as of its newest checkpoint, for `follow`. Raises Damaged."""
        for version in range(1, FORMAT_VERSION + 1):
            layout = Layout(size_bytes, version)
            slots = [file.read(layout.slot_offset(slot), layout.slot_bytes) for slot in (0, 1)]
            found = [one for raw in slots if (one := formats.decode_checkpoint(layout, salt, raw))]
            if found:
                return cls(file, salt, layout, max(found))
        raise Damaged("a file has no intact checkpoint")

    def follow(self, durable_length: int) -> None:
        """Take in the batches that the writer has added, also those behind a damaged one.

        `length` then reaches `durable_length`, unless the log has lost a batch. It goes no
        further, because the writer may yet replace a batch that is not durable.
        """
        start = length = self.length
        while batch := (
            self._batch_at(start) or next(self._batches_between(start, durable_length), None)
        ):
            if batch.end > durable_length and not self._is_whole(batch):
                break
            self._index(batch)
            if batch.start == length and batch.end <= durable_length:
                length = batch.end
            start, self.length = batch.end, length

    def count_from(self, start: int) -> int:
        """Return the number of blocks in the batches from `start` on."""
        count = 0
        while (batch := self._batch_at(start)) is not None:
            count, start = count + len(batch.blocks), batch.end
        return count

    @property
    def unwritten_bytes(self) -> int:
        """The most space that the next checkpoint takes."""
        return len(self._changed) * PAGE_BYTES

    # Recovery.

    def _recover(self, length_min: int, read_backing: Callable[[int], Buffer] | None) -> None:
        """Index the batches behind the checkpoint, and cut off those that a crash has torn."""
        batches: deque[Batch] = deque()
        end, file_end = self.length, self._file.size_bytes() - self._layout.log_offset
        while (batch := self._batch_at(end)) is not None:
            batches.append(batch)
            end = batch.end
        later = list(self._batches_between(end, file_end))
        raw_notices = self._file.read(0, self._layout.notices_bytes)
        notices = formats.decode_notices(self._salt, raw_notices)
        lengths = [each.durable_length for each in (*batches, *later)]
        lengths += [each.durable_length for each in notices]
        durable_length = max([length_min, self.length, *lengths])
        if min(end, max(0, file_end)) < durable_length:
            raise Damaged("a log has lost records")
        if read_backing is not None and not formats.is_torn(self._header_at(end)):
            raise Damaged("the last record of a log is damaged")
        while batches and (batches[0].end <= durable_length or self._is_whole(batches[0])):
            self._index(batches.popleft())
        if read_backing is not None:
            # The backing changes only after the sync of a batch. So such a batch was not torn.
            for block, checksum in self._dropped([*batches, *later], notices):
                if not _was_saved_as(read_backing(block), checksum):
                    raise Damaged("a log has lost its last records")
        if file_end > self.length:
            self._cut_off()
        if read_backing is None or not self._layout.notices_bytes:
            return
        if any(notice.end > self.length for notice in notices):
            # A heal or new damage can change their blocks unsaved, and a start would see a loss.
            self._confirm(erased_bytes=len(raw_notices.rstrip(b"\0")))
        elif self.length > durable_length:
            self._confirm()

    def _dropped(self, batches: list[Batch], notices: list[AppendNotice]) -> list[tuple[int, int]]:
        """Return (block, checksum) for the blocks whose saves the recovered log lacks."""
        dropped = [
            (block, ZERO_SUM if entry == ZEROES else entry & SUM_MASK)
            for batch in batches
            for block, entry in zip(batch.blocks, batch.entries, strict=True)
        ]
        # A notice outlives an append that was cut off, and a later one may have saved its blocks.
        wanted = _Wanted(self)
        for notice in notices:
            if notice.end > self.length:
                dropped += [pair for pair in notice.blocks if wanted.takes(pair[0])]
        return dropped

    def _confirm(self, erased_bytes: int = 0) -> None:
        """Record the log's length as durable, because a crash may have kept a batch unnoticed.

        It replaces the notices that begin within `erased_bytes`.
        """
        notice = formats.encode_notices(self._salt, self.length, self.length, [])
        sectors = max(1, -(-erased_bytes // SECTOR_BYTES))
        try:
            self._file.write([notice.ljust(sectors * SECTOR_BYTES, b"\0")], 0)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        sync_or_fail(self._file)

    def _header_at(self, start: int) -> bytes:
        """Return the sectors of the header at `start`, or one sector if none begins there."""
        offset = self._layout.log_offset + start
        raw = self._file.read(offset, SECTOR_BYTES)
        length = max(SECTOR_BYTES, formats.announced_bytes(self._salt, start, raw))
        if length > SECTOR_BYTES:
            raw += self._file.read(offset + SECTOR_BYTES, length - SECTOR_BYTES)
        return raw.ljust(length, b"\0")

    def _batch_at(self, start: int) -> Batch | None:
        raw = self._header_at(start)
        is_header = formats.announced_bytes(self._salt, start, raw)
        return formats.decode_header(raw) if is_header else None

    def _batches_between(self, start: int, end: int) -> Iterator[Batch]:
        """Yield the batches whose headers are intact, wherever they begin."""
        for first in range(start, end, _SCAN_BYTES):
            raw = self._file.read(self._layout.log_offset + first, _SCAN_BYTES)
            for at in range(0, len(raw), SECTOR_BYTES):
                is_header = formats.announced_bytes(
                    self._salt, first + at, raw[at : at + SECTOR_BYTES]
                )
                if is_header and (batch := self._batch_at(first + at)) is not None:
                    yield batch

    def _is_whole(self, batch: Batch) -> bool:
        for entry, data in zip(batch.entries, self._read_unchecked(batch.entries), strict=True):
            if entry != ZEROES and not _was_saved_as(data, entry & SUM_MASK):
                return False
        return self._file.size_bytes() >= self._layout.log_offset + batch.end


class _Wanted:
    """A filter for the blocks of one append."""

    def __init__(self, delta: Delta) -> None:
        self._delta = delta
        self._taken: set[int] = set()
        self._page_no = -1
        self._entries: list[int] = []

    def takes(self, block: int) -> bool:
        """Return whether the delta covers the block, lacks it, and has not just been given it."""
        if block >= self._delta.block_count or block in self._taken:
            return False
        page_no = block // PAGE_BLOCKS
        if page_no != self._page_no:
            self._page_no, self._entries = page_no, self._delta.page(page_no)
        if self._entries[block - page_no * PAGE_BLOCKS] != ABSENT:
            return False
        self._taken.add(block)
        return True


def _batch_bytes(count: int) -> int:
    return formats.header_bytes(count) + count * BLOCK_BYTES


def spoiled(saved: Saved) -> Saved:
    """Return a block with its checksum inverted, so that every read of it fails."""
    block, checksum, data = saved
    return block, checksum ^ SUM_MASK, ZERO_BLOCK if data is None else data


def _was_saved_as(data: Buffer, checksum: int) -> bool:
    """Return whether this is what a save has written, as a good block or a `spoiled` one."""
    return crc32c(data) & SUM_MASK in (checksum, checksum ^ SUM_MASK)


def bytes_for(blocks: list[Saved]) -> int:
    """Return about how much space appending these blocks takes."""
    size_bytes = 0
    for _block, _checksum, data in blocks:
        size_bytes += 16 if data is None else BLOCK_BYTES + 16
    return size_bytes
