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
        first, end = offset >> self._shift, ((offset + length - 1) >> self._shift) + 1
        self._written[first:end] = b"\1" * (end - first)

    def overlaps(self, offset: int, length: int) -> bool:
        """Return whether a recorded write shares a region with this range."""
        first, end = offset >> self._shift, ((offset + length - 1) >> self._shift) + 1
        return self._written.find(1, first, end) >= 0
