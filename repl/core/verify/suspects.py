"""The blocks in which a primary's reads have met a mismatch that no check has resolved.

Clients may still get them, but another replica may have the only good copy. So **such a block
never loses its digest unnoticed.** It is guarded like listed damage, and the partial-write rule
applies. After a restart or a demotion, `forgotten.py` examines it again, and lists its damage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from repl.core.model.differences import (
    BLOCK_BYTES,
    Difference,
    Differences,
    overlapping,
    revise,
    union,
)
from repl.core.state.volume_state import VolumeState


class Suspects:
    """The owner of `Coverage.suspects`. It calls `on_changed` after each change."""

    def __init__(self, volume: VolumeState, on_changed: Callable[[], None]) -> None:
        self._volume = volume
        self._coverage = volume.coverage
        self._on_changed = on_changed

    def __bool__(self) -> bool:
        return bool(self._coverage.suspects)

    def __iter__(self) -> Iterator[int]:
        """Yield the offset of each block. A joined range also has intact ones."""
        for start, end, _ in self._coverage.suspects:
            yield from range(start, end, BLOCK_BYTES)

    def __len__(self) -> int:
        return sum(-(-(end - start) // BLOCK_BYTES) for start, end, _ in self._coverage.suspects)

    def update(self, *, cleared: Iterable[int] = (), found: Iterable[int] = ()) -> None:
        """Remove and add blocks. Without a peer, there is no good copy to protect."""
        ranges = self._coverage.suspects
        for offset in cleared:
            if overlapping(ranges, offset, offset + 1):
                ranges = revise(ranges, offset, offset + BLOCK_BYTES, [], 0)
        if self._volume.peers:
            ranges = union(ranges, tuple(map(self._range_of, sorted(found))))
        self._set(ranges)

    def clear(self) -> None:
        """Remove all blocks."""
        self._set(())

    def _range_of(self, offset: int) -> Difference:
        end = min(offset + BLOCK_BYTES, self._volume.size_bytes)
        return Difference(offset, end, end - offset)

    def _set(self, ranges: Differences) -> None:
        if ranges != self._coverage.suspects:
            self._coverage.suspects = ranges
            self._on_changed()
