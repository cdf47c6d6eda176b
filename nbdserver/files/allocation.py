"""The data and hole extents of a file, as the file system reports them.

A hole always reads as zeroes, and data may too. If the file system cannot tell, the whole range is
reported as data, which is always safe.

A lookup takes two lseek calls. Some file systems answer them at once, but others scan the file's
pages. Lookups on the event loop thread are therefore limited to `LOOKUP_SHARE` of the time.

The last data extent found is cached. A stale entry cannot corrupt a READ: if the range has become a
hole, reading it as data still returns the right bytes.

Spec: lseek(2), SEEK_DATA; proto.md, "base:allocation metadata context".
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from nbdserver.protocol import NBD_STATE_HOLE, NBD_STATE_ZERO
from nbdserver.requests import Data, Part

HOLE: Final = NBD_STATE_HOLE | NBD_STATE_ZERO
#: A token bucket for lookups on the event loop thread: the fraction of the time that they may take,
#: and the most seconds of credit that can accumulate.
LOOKUP_SHARE: Final = 0.25
LOOKUP_CREDIT_S_MAX: Final = 0.25
#: The limit on the parts of one READ reply. The rest of the range is sent as data.
PARTS_MAX: Final = 64
#: The most extents in one BLOCK_STATUS reply. The client asks again for the rest.
EXTENTS_MAX: Final = 4096
#: `zeroes_in` finds holes in pieces of this size.
ZERO_PIECE_BYTES: Final = 64 << 10
_ZERO_PIECE: Final = bytes(ZERO_PIECE_BYTES)


#: Returns the first range (start, end) at or after an offset that may hold data, or None if only
#: holes follow.
NextData = Callable[[int], tuple[int, int] | None]


#: Takes a reported hole (offset, length) and returns the ranges (start, end) in it that may hold
#: data nevertheless, in ascending order.
Hidden = Callable[[int, int], Iterable[tuple[int, int]]]


class Allocation:
    """The holes of one open file, reported in whole blocks of `block_bytes`.

    `next_data` does the lookups and raises OSError on a disk error. `hole_status` is the
    `base:allocation` status of a hole: either "unallocated and reads as zeroes", or only "reads as
    zeroes".
    """

    def __init__(self, next_data: NextData, block_bytes: int = 1, hole_status: int = HOLE) -> None:
        self._next_data = next_data
        self._block_bytes = block_bytes
        self._hole_status = hole_status
        self._known_start = self._known_end = 0
        self._credit_s = LOOKUP_CREDIT_S_MAX
        self._last_lookup_s = time.monotonic()

    def is_known_data(self, offset: int, length: int) -> bool:
        """Return whether the range lies inside the cached data extent."""
        return self._known_start <= offset and offset + length <= self._known_end

    def forget(self) -> None:
        """Drop the cached data extent. Call this when holes may have been punched."""
        self._known_start = self._known_end = 0

    def holes_now(self, offset: int, length: int, hidden: Hidden) -> list[tuple[int, int]] | None:
        """Return the extents of a READ that contains a hole. Runs on the event loop thread.

        Returns None if there is no hole, if the lookup fails, or if lookups have used up their
        share of the time. The caller then reads the whole range as data.
        """
        if self.is_known_data(offset, length):
            return None
        begun_s = time.monotonic()
        credit_s = self._credit_s + (begun_s - self._last_lookup_s) * LOOKUP_SHARE
        self._last_lookup_s = begun_s
        self._credit_s = min(credit_s, LOOKUP_CREDIT_S_MAX)
        if self._credit_s <= 0:
            return None
        try:
            found = _with_hidden_data(self.extents(offset, length, PARTS_MAX), offset, hidden)
        except OSError:
            return None  # The read will hit the same error and report it.
        self._last_lookup_s = time.monotonic()
        self._credit_s -= self._last_lookup_s - begun_s
        del found[PARTS_MAX:]
        _append(found, length - sum(part for part, _ in found), 0)
        return None if len(found) == 1 and not found[0][1] else found

    def extents(self, offset: int, length: int, count_max: int) -> list[tuple[int, int]]:
        """Return (length, status) for consecutive ranges from `offset` on.

        Adjacent ranges always differ in status. Together they cover `length` bytes, or fewer if
        `count_max` ranges are reached first. Raises OSError.
        """
        end = offset + length
        block = self._block_bytes
        found: list[tuple[int, int]] = []
        position = offset
        while position < end and len(found) < count_max:
            data = self._next_data(position)
            hole_end, data_end = end, end
            if data is not None:
                self._known_start, self._known_end = data
                # A block that is only partly data counts as data.
                hole_end = max(position, min(end, data[0] // block * block))
                data_end = min(end, -(-data[1] // block) * block)
            if hole_end > position:
                _append(found, hole_end - position, self._hole_status)
                position = hole_end
            else:
                # If the file shrank between two lseek calls, the data extent may end at or before
                # `position`. Report the rest as data, which is always safe.
                stop = data_end if data_end > position else end
                _append(found, stop - position, 0)
                position = stop
        return found


def _with_hidden_data(
    extents: Sequence[tuple[int, int]], offset: int, hidden: Hidden
) -> list[tuple[int, int]]:
    """Return `extents` with the parts of holes that `hidden` reports changed to data."""
    found: list[tuple[int, int]] = []
    for length, status in extents:
        position, offset = offset, offset + length
        if status & NBD_STATE_ZERO:
            for start, end in hidden(position, length):
                _append(found, start - position, status)
                _append(found, end - start, 0)
                position = end
        _append(found, offset - position, status)
    return found


def zeroes_in(data: Data) -> list[tuple[int, int]] | None:
    """Return the extents of data that was read, with zeroes as holes; None if there is no hole."""
    length = len(data)
    if length <= ZERO_PIECE_BYTES:
        return [(length, HOLE)] if _ZERO_PIECE.startswith(data) else None
    view = memoryview(data)
    found: list[tuple[int, int]] = []
    for start in range(0, length, ZERO_PIECE_BYTES):
        piece = view[start : start + ZERO_PIECE_BYTES]
        _append(found, len(piece), HOLE if _ZERO_PIECE.startswith(piece) else 0)
    if len(found) > PARTS_MAX:
        del found[PARTS_MAX - 1 :]
        _append(found, length - sum(part for part, _ in found), 0)
    return None if len(found) == 1 and not found[0][1] else found


def cut(data: memoryview, extents: Sequence[tuple[int, int]]) -> list[Part]:
    """Split a READ's buffer into parts: a slice for each data extent, a length for each hole."""
    found: list[Part] = []
    position = 0
    for length, status in extents:
        zero = status & NBD_STATE_ZERO
        found.append(length if zero else data[position : position + length])
        position += length
    return found


def _append(found: list[tuple[int, int]], length: int, status: int) -> None:
    if not length:
        return
    if found and found[-1][1] == status:
        found[-1] = (found[-1][0] + length, status)
    else:
        found.append((length, status))
