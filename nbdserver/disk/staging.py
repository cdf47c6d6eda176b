"""A fixed set of aligned buffers, for data whose own memory the kernel cannot use directly.

The buffers are one anonymous mapping, so a buffer takes memory only once it has been used.
"""

from __future__ import annotations

import contextlib
import mmap
from typing import Final

from nbdserver.disk.ring import DEPTH, address_of
from nbdserver.linux.memory import HUGE_PAGE_BYTES, new_memory

SLOT_BYTES_MAX: Final = 1 << 20
#: (size, count) of the buffers, smallest first: 18 MiB in all.
_CLASSES: Final = ((16 << 10, DEPTH), (256 << 10, 32), (SLOT_BYTES_MAX, 8))


class Slot:
    """One page-aligned buffer. `free` is the list to which it returns."""

    def __init__(self, view: memoryview, free: list[Slot]) -> None:
        self.view = view
        self.address = address_of(view)
        self.capacity = len(view)
        self.free = free

    def release(self) -> None:
        """Make the buffer available again. The kernel must be done with it."""
        self.free.append(self)


class Staging:
    """The buffers of one queue."""

    def __init__(self) -> None:
        total_bytes = sum(size * count for size, count in _CLASSES)
        mapping = new_memory(total_bytes + HUGE_PAGE_BYTES)
        self._mapping = mapping
        view = memoryview(mapping)
        position = -address_of(mapping) % HUGE_PAGE_BYTES
        self._free: list[list[Slot]] = []
        for size, count in _CLASSES:
            if self._free:
                # Only the larger buffers, so that a volume with little traffic stays small.
                with contextlib.suppress(OSError):
                    mapping.madvise(mmap.MADV_HUGEPAGE, position, size * count)
            free: list[Slot] = []
            for index in range(count - 1, -1, -1):
                start = position + index * size
                free.append(Slot(view[start : start + size], free))
            self._free.append(free)
            position += size * count

    def take(self, length: int) -> Slot | None:
        """Return the smallest free buffer of at least `length` bytes, or None."""
        for free in self._free:
            if free and free[-1].capacity >= length:
                return free.pop()
        return None

    def release_memory(self) -> None:
        """Return the buffers' pages to the kernel, unless a buffer is in use."""
        if sum(map(len, self._free)) == sum(count for _size, count in _CLASSES):
            with contextlib.suppress(OSError):  # locked memory stays
                self._mapping.madvise(mmap.MADV_DONTNEED)
