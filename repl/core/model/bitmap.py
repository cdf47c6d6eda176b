"""A sparse bitmap over the blocks or extents of a volume, for dirty bits and write intents.

A page is allocated when its first bit is set, so the bitmap of a huge clean volume costs nothing.
The bitmap tracks which pages changed since they were last taken for a commit. It does no I/O and
does not know what a bit means.

Rounding is conservative: `mark` sets every block that a byte range touches, while `clear` clears
only the blocks wholly inside the range.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

try:
    import repl.core._bits as _in_c
except ImportError:  # an installation without a compiler
    _in_c = None

#: Bitmap bytes in one page of a dirty bitmap. With its 64-byte header, a page is 4 KiB on disk.
DIRTY_PAGE_BYTES = 4032
#: Bitmap bytes in one page of the intent bitmap. With its header, a page is one 512-byte sector.
INTENT_PAGE_BYTES = 448

#: For each byte: four bits, of which each is set if one of a pair of the byte's bits is.
_PAIRS_LOW = bytes(sum(1 << n for n in range(4) if byte >> 2 * n & 3) for byte in range(256))
_PAIRS_HIGH = bytes(pairs << 4 for pairs in _PAIRS_LOW)


class Bitmap:
    """One bit for each block of `1 << block_shift` bytes of a volume of `size_bytes`."""

    __slots__ = (
        "_changed",
        "_in_page",
        "_order",
        "_pages",
        "bits",
        "block_shift",
        "count",
        "page_bytes",
        "size_bytes",
    )

    def __init__(self, size_bytes: int, block_shift: int, page_bytes: int) -> None:
        assert size_bytes > 0 and block_shift >= 0 and page_bytes > 0
        self.size_bytes = size_bytes
        self.block_shift = block_shift
        self.page_bytes = page_bytes
        #: Number of blocks; the last one may be cut short by the end of the volume.
        self.bits = (size_bytes + (1 << block_shift) - 1) >> block_shift
        #: Number of bits that are set.
        self.count = 0
        self._pages: dict[int, bytearray] = {}
        #: Number of set bits in each page. Pages without a set bit are not kept.
        self._in_page: dict[int, int] = {}
        self._changed: set[int] = set()
        #: The page numbers in ascending order, or None if a page has come or gone since the sort.
        self._order: list[int] | None = None

    @property
    def page_count(self) -> int:
        """Number of pages that cover the whole map, allocated or not."""
        bits_per_page = self.page_bytes * 8
        return (self.bits + bits_per_page - 1) // bits_per_page

    @property
    def set_bytes(self) -> int:
        """Bytes of the volume covered by set bits; a partial last block counts at its real size."""
        total = self.count << self.block_shift
        if self.count and self.is_set(self.bits - 1):
            total -= (self.bits << self.block_shift) - self.size_bytes
        return total

    def is_set(self, block: int) -> bool:
        """Whether the bit of this block is set."""
        page_no, bit = divmod(block, self.page_bytes * 8)
        page = self._pages.get(page_no)
        return page is not None and bool(page[bit >> 3] & (1 << (bit & 7)))

    def mark(self, offset: int, length: int) -> int:
        """Set every block that the byte range touches; return how many bits were newly set."""
        if length <= 0:
            return 0
        return self.mark_blocks(
            offset >> self.block_shift, (offset + length - 1 >> self.block_shift) + 1
        )

    def mark_spans(self, spans: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Call `mark` for each (offset, length). Return the blocks that were clear, as ranges."""
        if _in_c is None:
            return self._mark_spans_slowly(spans)
        pages_before = len(self._pages)
        added: list[tuple[int, int]]
        added, counts = _in_c.mark(
            self._pages, self.page_bytes, self.block_shift, self.size_bytes, spans
        )
        for page_no, count in counts.items():
            self.count += count
            self._in_page[page_no] = self._in_page.get(page_no, 0) + count
            self._changed.add(page_no)
        if len(self._pages) != pages_before:
            self._order = None
        return added

    def _mark_spans_slowly(self, spans: list[tuple[int, int]]) -> list[tuple[int, int]]:
        mask = (1 << self.block_shift) - 1
        added: list[tuple[int, int]] = []
        for offset, length in spans:
            start = offset & ~mask
            end = min((offset + length + mask) & ~mask, self.size_bytes)
            for piece_bytes, is_set in self.extents(start, end - start):
                if not is_set:
                    added.append((start, piece_bytes))
                start += piece_bytes
            self.mark(offset, length)
        return added

    def view(self) -> tuple[dict[int, bytearray], int, int]:
        """Return the pages, their size and the block shift, for the lane, which only reads them."""
        return self._pages, self.page_bytes, self.block_shift

    def clear(self, offset: int, length: int) -> int:
        """Clear the blocks wholly inside the byte range; return how many bits were cleared.

        A partial last block is cleared if the range covers it up to the end of the volume.
        """
        first, last = self._whole_blocks(offset, length)
        return self.clear_blocks(first, last)

    def mark_whole(self, offset: int, length: int) -> None:
        """Set the blocks that `clear` would clear."""
        first, last = self._whole_blocks(offset, length)
        if first < last:
            self.mark_blocks(first, last)

    def _whole_blocks(self, offset: int, length: int) -> tuple[int, int]:
        end = offset + length
        last = self.bits if end >= self.size_bytes else end >> self.block_shift
        return (offset + (1 << self.block_shift) - 1) >> self.block_shift, last

    def mark_blocks(self, first: int, last: int) -> int:
        """Set the blocks `first` (inclusive) to `last` (exclusive); return how many were new."""
        assert 0 <= first <= last <= self.bits, (first, last, self.bits)
        added = 0
        for page_no, start, stop in self._spans(first, last):
            page = self._pages.get(page_no)
            if page is None:
                page = self._pages[page_no] = bytearray(self.page_bytes)
                self._order = None
            if stop - start == 1:
                mask = 1 << (start & 7)
                if page[start >> 3] & mask:
                    continue
                page[start >> 3] |= mask
                new = 1
            else:
                new = _fill(page, start, stop)
            if new:
                added += new
                self._in_page[page_no] = self._in_page.get(page_no, 0) + new
                self._changed.add(page_no)
        self.count += added
        return added

    def mark_block(self, block: int) -> int:
        """Like `mark_blocks`, for one block."""
        page_no, bit = divmod(block, self.page_bytes * 8)
        page = self._pages.get(page_no)
        if page is None or block >= self.bits:
            return self.mark_blocks(block, block + 1)
        mask = 1 << (bit & 7)
        if page[bit >> 3] & mask:
            return 0
        page[bit >> 3] |= mask
        self._in_page[page_no] += 1
        self._changed.add(page_no)
        self.count += 1
        return 1

    def clear_block(self, block: int) -> int:
        """Like `clear_blocks`, for one block."""
        page_no, bit = divmod(block, self.page_bytes * 8)
        if self._in_page.get(page_no, 0) <= 1:
            return self.clear_blocks(block, block + 1)
        page = self._pages[page_no]
        mask = 1 << (bit & 7)
        if not page[bit >> 3] & mask:
            return 0
        page[bit >> 3] ^= mask
        self._in_page[page_no] -= 1
        self._changed.add(page_no)
        self.count -= 1
        return 1

    def clear_blocks(self, first: int, last: int) -> int:
        """Clear the blocks `first` (inclusive) to `last` (exclusive); return how many were set."""
        removed = 0
        for page_no, start, stop in self._spans(first, last):
            page = self._pages.get(page_no)
            if page is None:
                continue
            gone = _erase(page, start, stop)
            if gone:
                removed += gone
                self._changed.add(page_no)
                self._in_page[page_no] -= gone
                if not self._in_page[page_no]:
                    del self._pages[page_no], self._in_page[page_no]
                    self._order = None
        self.count -= removed
        return removed

    def mark_all(self) -> None:
        """Set every bit."""
        self.mark_blocks(0, self.bits)

    def clear_all(self) -> None:
        """Clear every bit.

        The caller must have completed a resync or comparison that makes the bits unnecessary.
        """
        self._changed.update(self._pages)
        self._pages.clear()
        self._in_page.clear()
        self._order = None
        self.count = 0

    def any_in(self, offset: int, length: int) -> bool:
        """Whether the byte range touches a set bit."""
        if length <= 0 or not self.count:
            return False
        run = self.next_run(offset >> self.block_shift)
        return run is not None and run[0] << self.block_shift < offset + length

    def all_in(self, offset: int, length: int) -> bool:
        """Whether every block that the byte range touches is set. One beyond the end is not."""
        if offset + length > self.size_bytes:
            return False
        block, last = offset >> self.block_shift, (offset + length - 1) >> self.block_shift
        bits_per_page = self.page_bytes * 8
        while block <= last:
            page, bit = self._pages.get(block // bits_per_page), block % bits_per_page
            if page is None or not page[bit >> 3] >> (bit & 7) & 1:
                return False
            block += 8 - (bit & 7) if page[bit >> 3] == 0xFF else 1
        return True

    def next_run(self, start: int, longest: int = 1 << 62) -> tuple[int, int] | None:
        """Return the first run (first, last exclusive) of set blocks at or after `start`.

        A run ends at `longest` blocks or at a page's end, whichever comes first.
        """
        bits_per_page = self.page_bytes * 8
        page_no, bit = divmod(start, bits_per_page)
        candidate: int | None = page_no
        while candidate is not None:
            page = self._pages.get(candidate)
            if page is not None:
                number = int.from_bytes(page, "little")
                if candidate == page_no:
                    number = number >> bit << bit
                if number:
                    first = (number & -number).bit_length() - 1
                    rest = ~(number >> first)
                    length = (rest & -rest).bit_length() - 1
                    base = candidate * bits_per_page + first
                    return base, base + min(length, longest)
            candidate = self._next_page(candidate)
        return None

    def runs(self) -> Iterator[tuple[int, int]]:
        """Yield every run of set blocks in ascending order."""
        position = 0
        while (run := self.next_run(position)) is not None:
            yield run
            position = run[1]

    def extents(self, offset: int, length: int) -> Iterator[tuple[int, bool]]:
        """Split a byte range into consecutive pieces and yield (length, is_set) for each.

        Adjacent pieces always differ in `is_set`. Pieces end at block boundaries, except at the two
        ends of the range.
        """
        end = offset + length
        assert offset >= 0 and length > 0 and end <= self.size_bytes
        shift = self.block_shift
        for first, last in self._joined_runs(offset >> shift, ((end - 1) >> shift) + 1):
            start, stop = first << shift, last << shift
            if start >= end:
                break
            if start > offset:
                yield start - offset, False
                offset = start
            yield min(stop, end) - offset, True
            offset = min(stop, end)
        if offset < end:
            yield end - offset, False

    def _joined_runs(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the runs of set blocks from `start` in ascending order, merged across pages.

        Pages beyond block `end` are not examined, so a run that passes `end` may be cut short there
        or later.
        """
        bits_per_page = self.page_bytes * 8
        joined_first = joined_last = -1
        for page_no in range(start // bits_per_page, (end - 1) // bits_per_page + 1):
            if page_no not in self._pages:
                continue
            for first, last in self._runs_in_page(page_no, start):
                if first != joined_last:
                    if joined_last >= 0:
                        yield joined_first, joined_last
                    joined_first = first
                joined_last = last
        if joined_last >= 0:
            yield joined_first, joined_last

    def _runs_in_page(self, page_no: int, start: int) -> Iterator[tuple[int, int]]:
        """Yield the runs of one page's set blocks from the block `start` on."""
        base = page_no * self.page_bytes * 8
        if self._in_page[page_no] == self.page_bytes * 8:
            yield max(start, base), base + self.page_bytes * 8
            return
        # Client requests can run this many times a turn, and searching a string is faster than
        # scanning bits.
        digits = f"{int.from_bytes(self._pages[page_no], 'little'):b}"[::-1]
        first = digits.find("1", max(start - base, 0))
        while first >= 0:
            last = digits.find("0", first)
            if last < 0:
                last = len(digits)
            yield base + first, base + last
            first = digits.find("1", last)

    def merge(self, other: Bitmap) -> int:
        """Set every byte range that is set in `other` (of any granularity); return new bits.

        `other` may be from before the volume grew.
        """
        assert other.size_bytes <= self.size_bytes
        if (other.bits, other.block_shift, other.page_bytes) == (
            self.bits,
            self.block_shift,
            self.page_bytes,
        ):
            before = self.count
            for page_no in other.set_pages():  # scattered bits make far more runs than pages
                self.load_page(page_no, other.page(page_no))
            return self.count - before
        added = 0
        for first, last in other.runs():
            start = first << other.block_shift
            stop = min(last << other.block_shift, other.size_bytes)
            added += self.mark(start, stop - start)
        return added

    def resize(self, size_bytes: int, block_shift: int) -> None:
        """Take a new size and block size. Every set byte range within that size stays set.

        Afterwards, exactly the pages with a set bit count as changed.
        """
        if size_bytes < self.size_bytes:
            before = self.copy()
            self.clear_all()
            self._set_geometry(size_bytes, block_shift)
            for first, last in before.runs():
                start = first << before.block_shift
                self.mark(start, min(last << before.block_shift, size_bytes) - start)
        else:
            assert block_shift >= self.block_shift
            for _ in range(block_shift - self.block_shift):
                self._join_pairs()
            self._set_geometry(size_bytes, block_shift)
        self._changed = set(self._pages)

    def _set_geometry(self, size_bytes: int, block_shift: int) -> None:
        self.size_bytes, self.block_shift = size_bytes, block_shift
        self.bits = (size_bytes + (1 << block_shift) - 1) >> block_shift

    def _join_pairs(self) -> None:
        """Replace each pair of bits by one. This works by page, because runs may be millions."""
        pages: dict[int, bytearray] = {}
        for page_no in {number >> 1 for number in self._pages}:
            both = self.page(2 * page_no) + self.page(2 * page_no + 1)
            low = int.from_bytes(both[0::2].translate(_PAIRS_LOW), "little")
            high = int.from_bytes(both[1::2].translate(_PAIRS_HIGH), "little")
            pages[page_no] = bytearray((low | high).to_bytes(self.page_bytes, "little"))
        self._pages, self._order = pages, None
        self._in_page = {
            page_no: int.from_bytes(page, "little").bit_count() for page_no, page in pages.items()
        }
        self.count = sum(self._in_page.values())

    def copy(self) -> Bitmap:
        """Return an independent map with the same bits and no changed pages."""
        twin = Bitmap(self.size_bytes, self.block_shift, self.page_bytes)
        twin._pages = {number: bytearray(page) for number, page in self._pages.items()}
        twin._in_page = dict(self._in_page)
        twin.count = self.count
        return twin

    # Page access, for the metadata file and the peer protocol.

    def page(self, page_no: int) -> bytes:
        """Return the `page_bytes` bytes of a page. Bit 0 of byte 0 is the page's first block."""
        page = self._pages.get(page_no)
        return bytes(page) if page is not None else bytes(self.page_bytes)

    def load_page(self, page_no: int, bits: bytes) -> None:
        """Set every bit that is set in `bits`; bits beyond the volume's end are ignored."""
        assert len(bits) == self.page_bytes and 0 <= page_no < self.page_count
        base = page_no * self.page_bytes * 8
        slots = min(self.page_bytes * 8, self.bits - base)
        number = int.from_bytes(bits, "little") & ((1 << slots) - 1)
        if not number:
            return
        page = self._pages.get(page_no)
        before = int.from_bytes(page, "little") if page is not None else 0
        after = before | number
        self.count += after.bit_count() - before.bit_count()
        self._pages[page_no] = bytearray(after.to_bytes(self.page_bytes, "little"))
        self._in_page[page_no] = after.bit_count()
        self._order = None
        if after != before:
            self._changed.add(page_no)

    def replace_page(self, page_no: int, bits: bytes) -> None:
        """Take a page from a bitmap of the same shape, in place of this one's."""
        assert len(bits) == self.page_bytes
        count = int.from_bytes(bits).bit_count()
        self.count += count - self._in_page.pop(page_no, 0)
        self._pages.pop(page_no, None)
        if count:
            self._pages[page_no] = bytearray(bits)
            self._in_page[page_no] = count
        self._changed.add(page_no)
        self._order = None

    def set_pages(self) -> list[int]:
        """Return the numbers of the pages that have a set bit, in ascending order."""
        return sorted(self._pages)

    def take_changed(self) -> list[int]:
        """Return the numbers of the pages changed since the last call, in ascending order."""
        changed = sorted(self._changed)
        self._changed.clear()
        return changed

    @property
    def has_changes(self) -> bool:
        """Whether a page changed since the last `take_changed`."""
        return bool(self._changed)

    def _spans(self, first: int, last: int) -> Iterator[tuple[int, int, int]]:
        bits_per_page = self.page_bytes * 8
        while first < last:
            page_no, start = divmod(first, bits_per_page)
            stop = min(bits_per_page, start + last - first)
            yield page_no, start, stop
            first += stop - start

    def _next_page(self, page_no: int) -> int | None:
        if page_no + 1 in self._pages:
            return page_no + 1
        if self._order is None:
            self._order = sorted(self._pages)
        index = bisect_right(self._order, page_no)
        return self._order[index] if index < len(self._order) else None


def runs_of(bits: bytes, count: int) -> Iterator[tuple[bool, int, int]]:
    """Yield (is_set, first, last exclusive) for each run of equal bits in the first `count`."""
    number = int.from_bytes(bits, "little")
    first = 0
    while first < count:
        value = bool(number >> first & 1)
        last = first + 1
        while last < count and bool(number >> last & 1) is value:
            last += 1
        yield value, first, last
        first = last


def _fill(page: bytearray, start: int, stop: int) -> int:
    first, last = start >> 3, (stop + 7) >> 3
    part = int.from_bytes(page[first:last], "little")
    filled = part | (((1 << (stop - start)) - 1) << (start - first * 8))
    page[first:last] = filled.to_bytes(last - first, "little")
    return filled.bit_count() - part.bit_count()


def _erase(page: bytearray, start: int, stop: int) -> int:
    first, last = start >> 3, (stop + 7) >> 3
    part = int.from_bytes(page[first:last], "little")
    left = part & ~(((1 << (stop - start)) - 1) << (start - first * 8))
    page[first:last] = left.to_bytes(last - first, "little")
    return part.bit_count() - left.bit_count()


def number_regions(
    table: dict[int, int], shift: int, spans: list[tuple[int, int]], first_number: int
) -> None:
    """Number the ranges (offset, length), and enter each number for all of that range's regions.

    A region has 2 to the power of `shift` bytes.
    """
    if _in_c is not None:
        _in_c.number_regions(table, shift, spans, first_number)
        return
    for number, (offset, length) in enumerate(spans, first_number):
        for region in range(offset >> shift, ((offset + length - 1) >> shift) + 1):
            table[region] = number
