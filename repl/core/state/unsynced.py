"""Accounting of data written since the last sync, to decide when a background sync is due."""

from __future__ import annotations

from typing import Final

#: Start a background sync at this much unsynced data. It keeps the page cache well below the
#: kernel's write throttling, and limits how much is resynced after the loss of a node.
BACKGROUND_SYNC_BYTES = 512 << 20
#: The limit on a resync target. It keeps the disk busy throughout, instead of leaving a large sync
#: for the end. A metadata commit that a client write waits for then collides with a sync more
#: often, but that sync is short.
COPY_SYNC_BYTES = 32 << 20
_EXTENT_SHIFT: Final = 20


class Unsynced:
    """The amount of data written since the last sync began.

    Data that is overwritten in the page cache reaches the disk only once, so it counts once, to a
    precision of 1 MiB extents. Rewriting the same few blocks therefore never triggers a sync.
    """

    __slots__ = ("_extents", "_written_bytes")

    def __init__(self) -> None:
        self._written_bytes = 0
        self._extents: set[int] = set()

    def add(self, offset: int, length: int) -> None:
        self._written_bytes += length
        first, last = offset >> _EXTENT_SHIFT, (offset + length - 1) >> _EXTENT_SHIFT
        self._extents.add(first)
        if last > first:
            # A zeroing may cover terabytes. Record only enough extents to make a sync due.
            last = min(last, first + (BACKGROUND_SYNC_BYTES >> _EXTENT_SHIFT))
            self._extents.update(range(first + 1, last + 1))

    def clear(self) -> None:
        """Reset the count, because a sync covers everything written so far."""
        self._written_bytes = 0
        self._extents.clear()

    @property
    def is_much(self) -> bool:
        """Whether a sync is due."""
        return self._reaches(BACKGROUND_SYNC_BYTES)

    @property
    def is_much_for_a_copy(self) -> bool:
        """Whether a sync is due at the target of a resync."""
        return self._reaches(COPY_SYNC_BYTES)

    def _reaches(self, limit_bytes: int) -> bool:
        written_bytes, extents = self._written_bytes, len(self._extents)
        return written_bytes >= limit_bytes and extents << _EXTENT_SHIFT >= limit_bytes
