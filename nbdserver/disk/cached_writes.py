"""Small writes into the page cache, done at once while the kernel takes them without waiting.

Such a write is a copy of two microseconds, and passing it to another thread costs several times
that. But the kernel puts a writer to sleep when too many pages are dirty, and ext4 has no way to
ask beforehand. So when such writes begin to wait, the following ones go through `DiskQueue`.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable
from typing import Final

from nbdserver.disk.order import Order

#: A longer write keeps other requests waiting, even if it is only copied.
LENGTH_BYTES_MAX: Final = 64 << 10
#: A write that took longer has waited: for the disk, or only for a processor.
SLOW_S: Final = 2e-3
#: When the slow writes of one `PERIOD_S` have taken this long, they have waited for the disk.
LOST_S_MAX: Final = 15e-3
PERIOD_S: Final = 0.25
#: No write is then done at once for this multiple of that time, which bounds the loop's loss.
REST_FACTOR: Final = 100
REST_S_MAX: Final = 60.0

_PAGE_BYTES: Final[int] = mmap.PAGESIZE


class CachedWrites:
    """The decision whether a write may be done on the event loop."""

    def __init__(self, order: Order, now_s: Callable[[], float] = time.monotonic) -> None:
        self._order = order
        self._now_s = now_s
        self._begun_s = 0.0
        self._period_ends_s = 0.0
        self._lost_s = 0.0
        self._rest_until_s = 0.0
        #: Set while the file's owner has blocking work to do before each write.
        self.suspended = False

    def begin(self, offset: int, length: int) -> bool:
        """Return whether to do this write now. If so, call `end` after it."""
        # For a partial page, the kernel may read the rest from the disk.
        if self.suspended or length > LENGTH_BYTES_MAX or (offset | length) & (_PAGE_BYTES - 1):
            return False
        # A change in flight holds the file's lock, also while the kernel keeps it asleep.
        if self._order.changing or not self._order.is_clear(offset, offset + length, True):
            return False
        self._begun_s = self._now_s()
        return self._begun_s >= self._rest_until_s

    def end(self) -> None:
        """Record that the write has returned."""
        now_s = self._now_s()
        if now_s - self._begun_s <= SLOW_S:
            return
        if self._begun_s > self._period_ends_s:
            self._period_ends_s, self._lost_s = now_s + PERIOD_S, 0.0
        self._lost_s += now_s - self._begun_s
        if self._lost_s > LOST_S_MAX:
            self._rest_until_s = now_s + min(REST_FACTOR * self._lost_s, REST_S_MAX)
