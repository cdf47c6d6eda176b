"""What a primary's clients did while the other node's gateway could not be asked."""

from __future__ import annotations

from typing import Final

#: The log has at most 2**18 regions, of one byte each. A region is at least one sector.
REGIONS_SHIFT: Final = 18
REGION_SHIFT_MIN: Final = 9


class AbsenceLog:
    """The regions written since the primary began to serve without its peer's gateway."""

    def __init__(self, size_bytes: int) -> None:
        self._shift = max(REGION_SHIFT_MIN, (size_bytes - 1).bit_length() - REGIONS_SHIFT)
        self._written = bytearray((size_bytes >> self._shift) + 1)
        #: A client began to write.
        self.has_new_writer = False

    def add(self, offset: int, length: int) -> None:
        """Record a write."""
        first, end = self._regions(offset, length)
        self._written[first:end] = b"\1" * (end - first)

    def overlaps(self, offset: int, length: int) -> bool:
        """Return whether a recorded write shares a region with this range."""
        return self._written.find(1, *self._regions(offset, length)) >= 0

    def _regions(self, offset: int, length: int) -> tuple[int, int]:
        """Return a range's first region and the one after its last.

        If the volume has grown, all of its new space counts as the last region.
        """
        last = len(self._written) - 1
        return min(offset >> self._shift, last), min((offset + length - 1) >> self._shift, last) + 1
