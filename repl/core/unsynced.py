"""How much was written and may not be on the disk yet: a background sync is due at a limit."""

from __future__ import annotations

from typing import Final

#: Unsynced data that starts a sync without being asked (design §7): the kernel's cache stays well
#: below where it makes writers wait, and little is copied again after the loss of a node.
BACKGROUND_SYNC_BYTES = 512 << 20
#: The same where a copy is received. Its disk has work all the time then, instead of much at the
#: end. A metadata commit that a client's write waits for meets a sync more often, but a short one.
COPY_SYNC_BYTES = 32 << 20
_EXTENT_SHIFT: Final = 20


class Unsynced:
    """Counts what was written since a sync began.

    What is written again before it reached the disk goes there once, so it counts once, as exactly
    as whole extents of 1 MiB can tell: writing the same places all day is no reason to sync.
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
            # A zeroing may cover terabytes, and as many as make a sync due are enough.
            last = min(last, first + (BACKGROUND_SYNC_BYTES >> _EXTENT_SHIFT))
            self._extents.update(range(first + 1, last + 1))

    def clear(self) -> None:
        """Forget all: a sync covers it."""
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
