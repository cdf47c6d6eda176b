"""The checksums of the pinned blocks, and the check of a backing against them.

The core chooses the pins, and keeps writes away from them (`repl/core/model/pins.py`). So unlike
the other samples, they stay binding under write intents.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterable
from dataclasses import replace

from crc32c import crc32c

from repl.core.model.pins import PIN_BYTES, SPENT_BYTES, Pin, PinTable, Trust
from repl.disk.replica.metadata.format import Sample, Samples

#: Returns `PIN_BYTES` from an offset, filled with zeroes beyond the volume. None if unreadable.
ReadBlock = Callable[[int], bytes | None]

_BLANK = crc32c(bytes(PIN_BYTES))


def touched(offsets: Iterable[int], size_bytes: int, spans: Iterable[tuple[int, int]]) -> set[int]:
    """Return the offsets of those pieces of this size that a span (offset, length) touches."""
    ordered, found = sorted(offsets), set[int]()
    for offset, length in spans:
        first = bisect_right(ordered, offset - size_bytes)
        found.update(ordered[first : bisect_left(ordered, offset + length)])
    return found


class PinnedBlocks:
    """The pins of one backing, kept valid across commits. Use it from one thread at a time."""

    def __init__(self, read: ReadBlock, stored: Samples) -> None:
        self._read = read
        #: Offset → checksum, oldest first.
        self._checksums = {pin.offset: pin.crc32c for pin in stored.pins}
        self._newest = stored.newest
        self._spent = list(stored.spent)
        self._is_exhausted = stored.exhausted
        #: The spent pins whose first sector this process has seen with data. An older version kept
        #: others too.
        self._sound: set[int] = set()
        #: The items of `_checksums` at the last call of `into`, and their samples.
        self._described: tuple[tuple[tuple[int, int], ...], tuple[Sample, ...]] = (), ()

    @property
    def has_data(self) -> bool:
        """Whether a block with data is pinned."""
        return any(checksum != _BLANK for checksum in self._checksums.values())

    @property
    def table(self) -> PinTable:
        """The pins as the core takes them."""
        pins = self._checksums.items()
        spent = dict.fromkeys(self._spent, Pin.SPENT)
        return spent | {at: Pin.BLANK if checksum == _BLANK else Pin.DATA for at, checksum in pins}

    def check(
        self, *, is_marked: bool, has_other_proof: bool, damaged: Container[int] = ()
    ) -> tuple[Trust, str]:
        """Compare the backing with the pins. Return the result, and a clause that explains it.

        `is_marked`: a crash has left write intents. `has_other_proof`: a binding sample with data
        matches. `damaged`: the blocks that are no evidence, like unreadable ones.
        """
        found = {at: None if at in damaged else self._checksum(at) for at in self._checksums}
        changed = [at for at, crc in found.items() if crc not in (None, self._checksums[at])]
        if changed:
            return Trust.REFUTED, (
                f"{len(changed)} of {len(found)} pinned blocks differ from what this node stored, "
                f"the first at byte {min(changed)}"
            )
        if not is_marked:
            return Trust.PROVEN, ""
        is_dated = bool(self._newest) and all(found.get(at) is None for at in self._newest)
        trust = Trust.DATED if is_dated else Trust.PROVEN
        if has_other_proof or any(checksum not in (None, _BLANK) for checksum in found.values()):
            return trust, ""
        if self._spent and all(self._checksum(offset) == _BLANK for offset in self._spent):
            return (
                Trust.REFUTED,
                f"it is blank at byte {self._spent[0]}, where this node wrote data",
            )
        if self._is_exhausted or self.has_data:
            return Trust.UNPROVEN, "every block that could identify its content was being rewritten"
        return trust, ""

    def forget(self) -> None:
        """Drop all pins, because the replica is compared in full."""
        self._checksums, self._newest, self._spent, self._is_exhausted = {}, (), [], False

    def take(self, wanted: PinTable, *, anew: bool = False) -> None:
        """Hold exactly these pins, as far as they can be read. With `anew`, read known ones too."""
        had_data, known = self.has_data, {} if anew else self._checksums
        spent = [offset for offset, pin in wanted.items() if pin is Pin.SPENT]
        self._spent = [at for at in spent if at in self._sound or self._begins_with_data(at)]
        self._sound, self._checksums = set(self._spent), {}
        for offset in wanted:
            if offset not in spent:
                checksum = known[offset] if offset in known else self._checksum(offset)
                if checksum is not None:
                    self._checksums[offset] = checksum
        self._is_exhausted |= had_data
        self._newest = tuple(at for at in self._checksums if at not in known) or self._newest

    def add(self, offset: int, checksum: int) -> None:
        """Pin a block that no write can reach before the next commit ends."""
        self._checksums[offset] = checksum
        self._spent = [each for each in self._spent if each != offset]
        self._sound.discard(offset)

    def drop(self, spans: Iterable[tuple[int, int]]) -> None:
        """Drop the pins in these ranges (offset, length), which change outside the core's view."""
        gone = touched([*self._spent, *self._checksums], PIN_BYTES, spans)
        if gone or not self._sound.issuperset(self._spent):
            self.take({at: pin for at, pin in self.table.items() if at not in gone})

    def into(self, samples: Samples) -> Samples:
        """Return the samples with the present pins."""
        self._is_exhausted &= not self.has_data
        # Most commits change no pin, and a write waits for each of them.
        items = tuple(self._checksums.items())
        if items != self._described[0]:
            self._described = items, tuple(Sample(*item) for item in items)
        pins = self._described[1]
        spent, exhausted = tuple(self._spent), self._is_exhausted
        return replace(samples, pins=pins, newest=self._newest, spent=spent, exhausted=exhausted)

    def _begins_with_data(self, offset: int) -> bool:
        return any((self._read(offset) or b"")[:SPENT_BYTES])

    def _checksum(self, offset: int) -> int | None:
        block = self._read(offset)
        return None if block is None else crc32c(block)
