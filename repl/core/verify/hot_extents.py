"""The extents in which the same blocks are written again and again.

Their digests are gone soon after each read, so the background pass visits them less and less often.
It cannot stop: to learn that one of these blocks has gone quiet would slow every write.
This guards no data, and a restart forgets it.
"""

from __future__ import annotations

from typing import NamedTuple

#: The wait after a read. It doubles with each read that finds the same blocks uncovered.
WAIT_S = 120.0
WAIT_S_MAX = 600.0
#: Beside clients, a pass over more extents than these takes longer than `WAIT_S_MAX` anyway.
EXTENTS_MAX = 4096


class _Read(NamedTuple):
    uncovered: int
    began_s: float
    wait_s: float


class HotExtents:
    """The last read of some extents that had a write intent. `uncovered` is a mask of blocks."""

    def __init__(self) -> None:
        self._reads: dict[int, _Read] = {}

    def on_read(self, extent: int, uncovered: int, now_s: float) -> None:
        """Record that a read of an extent with a write intent begins."""
        last = self._reads.pop(extent, None)
        wait_s = WAIT_S
        if last is not None and _are_alike(last.uncovered, uncovered):
            wait_s = min(2 * last.wait_s, WAIT_S_MAX)
        if len(self._reads) >= EXTENTS_MAX:
            del self._reads[next(iter(self._reads))]
        self._reads[extent] = _Read(uncovered, now_s, wait_s)

    def must_wait(self, extent: int, uncovered: int, now_s: float) -> bool:
        """Return whether the last read was in vain, and it is too early for the next."""
        last = self._reads.get(extent)
        if last is None or now_s - last.began_s >= last.wait_s:
            return False
        return _are_alike(last.uncovered, uncovered)


def _are_alike(one: int, other: int) -> bool:
    """Return whether most of the blocks in either mask are in both."""
    return 2 * (one & other).bit_count() > (one | other).bit_count()
