"""Copying a replica's stored digests for the seed of a clone.

Without them, a reflink would pass unnoticed damage on as good data. A stored digest describes the
backing, and the seed is a snapshot. So a block inherits its digest only if all of this holds:

- It is covered when the copy begins.
- No change touches it until the copy ends. A `ChangeWatch` shows that.
- In between, no delta of the snapshot has it.

The snapshot then shares the block with the backing, and the table that was read describes it. That
does not depend on when the seed's data is copied.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import EXTENT_BYTES, ChangeWatch, Coverage, spans_in
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.record import Bitmaps
from repl.core.model.snapshot_index import Snapshot
from repl.disk.replica.digests import DigestFile
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area


@dataclass(frozen=True, slots=True)
class InheritedDigests:
    """The id of a seed's digest file, and its maps. See `Coverage`."""

    digests_id: int
    uncovered: Bitmap
    tabled: Bitmap
    #: Whether a block may have lost its digest only because it shares a bit with an uncovered one.
    drops_neighbours: bool = False


class DigestCopy:
    """One copy, for a seed of `size_bytes`. Call its methods in their order.

    Create it in the core's thread, right after the watch has begun.
    """

    def __init__(
        self, coverage: Coverage, watch: ChangeWatch, snapshot: Snapshot, size_bytes: int
    ) -> None:
        assert coverage.is_on and snapshot.size_bytes <= size_bytes
        self._coverage = coverage
        self._watch = watch
        self._snapshot = snapshot
        self._source_id = coverage.digests_id
        self._source_uncovered = coverage.uncovered.copy()
        self._source_tabled = coverage.tabled.copy()
        self._maps = Bitmaps.empty(size_bytes, ())
        #: The id of the new file, once that is durable.
        self._digests_id = 0
        #: What changes have touched, once the watch has ended and unless it was void.
        self._touched: Bitmap | None = None
        self._drops_neighbours = False

    def copy(self, area: Area, source: DigestFile, target: DigestFile, digests_id: int) -> None:
        """Write the seed's digest file, with this new id. Blocks. Raises OSError."""
        maps = self._maps
        for span in self._spans_of(self._source_tabled):
            maps.tabled.mark(*span)
        for span in self._spans_of(self._source_uncovered):
            self._uncover(*span)
        self._uncover_edge()
        target.copy_tables(source, self._source_id, maps.tabled.runs(), digests_id)
        for first, count in reading.saved_runs(area, self._snapshot.id):
            offset = first * BLOCK_BYTES
            self._uncover(offset, min(count * BLOCK_BYTES, self._snapshot.size_bytes - offset))
        self._digests_id = digests_id

    def end_watch(self) -> None:
        """Release the watch, in the core's thread. Call it after an error of `copy` too."""
        self._coverage.release(self._watch)
        self._touched = None if self._watch.is_void else self._watch.touched.copy()

    def result(self) -> InheritedDigests | None:
        """Return the digests, or None if the copy is of no use. This may take long."""
        if self._touched is None or not self._digests_id:
            return None
        for span in self._spans_of(self._touched):
            self._uncover(*span)
        maps = self._maps
        return InheritedDigests(
            self._digests_id, maps.uncovered, maps.tabled, self._drops_neighbours
        )

    def _spans_of(self, source: Bitmap) -> Iterable[Span]:
        """Return the snapshot's part of a source's map, whose bits may differ from the seed's."""
        return spans_in(source, 0, self._snapshot.size_bytes, True)

    def _uncover(self, offset: int, length: int) -> None:
        """Uncover a range, and record whether its bits reach further into the snapshot."""
        uncovered, end = self._maps.uncovered, offset + length
        unit_bytes = 1 << uncovered.block_shift
        if offset % unit_bytes or (end % unit_bytes and end < self._snapshot.size_bytes):
            self._drops_neighbours = True
        uncovered.mark(offset, length)

    def _uncover_edge(self) -> None:
        """Uncover the rest of the snapshot's last extent. Later extents are covered as zeroes."""
        uncovered = self._maps.uncovered
        end = self._snapshot.size_bytes
        start = end - end % BLOCK_BYTES
        stop = min(end + -end % EXTENT_BYTES, uncovered.size_bytes)
        if start < stop:
            self._uncover(start, stop - start)
