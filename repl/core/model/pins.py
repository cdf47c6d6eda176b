"""Pins: blocks whose stored checksums identify the backing, however much is under write intents.

**The pin rule.** A block is pinned only while its content is durable and no write to it is in
flight. A write to a pinned block waits until a commit has removed the pin. So no crash can make the
right disk fail the check, and a blank, foreign or older one fails it.

The core chooses the blocks and holds writes back. The engine reads the blocks and keeps their
checksums. See "Pins" in `docs/internals/backing-identity.md`.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from typing import Final

PIN_BYTES: Final = 4096
#: The first sector of a spent pin. A crash can tear a write between sectors, but not within one.
SPENT_BYTES: Final = 512
#: A round pins the blocks of this many of the last writes. As many of the oldest pins with data are
#: kept for good, because a block that has lasted long is likely to outlast a burst of writes too.
ROUND_PINS: Final = 8
PINS_MAX: Final = 32
#: The number of last writes among which a round looks for distinct blocks.
_NOTED_MAX: Final = 64


class Pin(enum.Enum):
    """What a pinned block holds."""

    DATA = "data"
    #: Zeroes. They reveal an older image, but not a blank disk.
    BLANK = "blank"
    #: Data that has been overwritten since. Its first sector is never blank, so only zeroes for
    #: that sector must wait. It reveals a blank disk when no other evidence is left.
    SPENT = "spent"


#: The pins by offset, oldest first.
PinTable = dict[int, Pin]


class Trust(enum.Enum):
    """What the check at a start has shown of the backing."""

    PROVEN = "proven"
    #: It is this volume's disk, but the pins of the newest writes have been overwritten. An older
    #: image of it may pass.
    DATED = "dated"
    #: It is this volume's disk, but no evidence is left of how old its content is.
    UNPROVEN = "unproven"
    #: It lacks data that this node has made durable on it.
    REFUTED = "refuted"

    @property
    def doubt(self) -> int:
        """The rank in a HELLO. 0 means no doubt."""
        return list(Trust).index(self)


class Pins:
    """The pins of one replica: those that are stored, wanted, and being prepared."""

    def __init__(self) -> None:
        #: What the next commit stores. A new pin counts as `Pin.DATA` until the engine has read it.
        self._wanted: PinTable = {}
        self._is_changed = False
        #: What is stored, and what the running commit stores.
        self._stored: PinTable = {}
        self._storing: PinTable = {}
        #: The candidates of the running round, oldest first. A write to one withdraws it.
        self._candidates: list[int] = []
        #: The offsets in all four, ascending. It may lag behind a removal.
        self._guarded: list[int] = []
        #: The last result of `ranges`, or None after a change.
        self._ranges: list[tuple[int, int, bool]] | None = None
        #: The offsets of the last writes, and the number of all since the last round began.
        self._noted: deque[int] = deque(maxlen=_NOTED_MAX)
        self.writes = 0
        #: Tells whether the bytes start..end of a write's data are all zeroes. The data path sets
        #: it, because the core sees no data.
        self.is_zeroes: Callable[[object, int, int], bool] = lambda _source, _start, _end: False

    @property
    def has_data(self) -> bool:
        """Whether a block with data is pinned, or is about to be."""
        return Pin.DATA in self._wanted.values()

    # Writes.

    def admits(self, offset: int, length: int, source: object) -> bool:
        """Return whether a write may go to the disk now. If not, ask again after a commit.

        `source` is the write's request or payload, for `is_zeroes`. None stands for a zeroing.
        """
        guarded = self._guarded
        first = bisect_right(guarded, offset - PIN_BYTES)
        if first == len(guarded) or guarded[first] >= offset + length:
            return True
        is_free = True
        for block in guarded[first : bisect_right(guarded, offset + length - 1)]:
            start, end = max(block - offset, 0), min(block + SPENT_BYTES - offset, length)
            is_zeroing = start < end and (source is None or self.is_zeroes(source, start, end))
            is_free = self._release(block, is_zeroing) and is_free
        return is_free

    def _release(self, block: int, is_zeroing: bool) -> bool:
        """Give up a block for a write. Return whether no stored pin holds that write back."""
        self._ranges = None
        if block in self._candidates:
            self._candidates.remove(block)
        pin = self._wanted.get(block)
        if _holds_back(pin, is_zeroing):
            del self._wanted[block]
            self._is_changed = True
            if pin is Pin.DATA and self._stored.get(block) is Pin.DATA and not is_zeroing:
                self._wanted[block] = Pin.SPENT
        is_stored = _holds_back(self._stored.get(block), is_zeroing)
        return not (is_stored or _holds_back(self._storing.get(block), is_zeroing))

    def note(self, offset: int) -> None:
        """Record a write that the next sync covers."""
        self._noted.append(offset)
        self.writes += 1

    def note_all(self, spans: list[tuple[int, int]]) -> None:
        """Call `note` for each (offset, length). Only the last ones are kept anyway."""
        self._noted.extend([offset for offset, _length in spans[-_NOTED_MAX:]])
        self.writes += len(spans)

    def ranges(self) -> list[tuple[int, int, bool]]:
        """Return (start, end, is_strict) of where a write must ask `admits`.

        That is any write to a strict range, and a write of zeroes to another one.
        """
        if self._ranges is None:
            self._ranges = []
            for block in self._guarded:
                pins = {table.get(block) for table in (self._wanted, self._stored, self._storing)}
                if block in self._candidates or not pins <= {None, Pin.SPENT}:
                    self._ranges.append((block, block + PIN_BYTES, True))
                elif Pin.SPENT in pins:
                    self._ranges.append((block, block + SPENT_BYTES, False))
        return self._ranges

    # A round.

    def begin_round(self, is_busy: Callable[[int, int], bool]) -> None:
        """Choose candidates among the last writes. A sync must begin now.

        `is_busy` tells whether that sync may miss a write into start..end.
        """
        newest_first = dict.fromkeys(at - at % PIN_BYTES for at in reversed(self._noted))
        idle = [block for block in newest_first if not is_busy(block, block + PIN_BYTES)]
        self._candidates = idle[:ROUND_PINS][::-1]
        self._noted.clear()
        self.writes = 0
        self._index()

    def end_round(self) -> list[int]:
        """Want the candidates that no write has touched during the sync, and return them."""
        candidates, self._candidates = self._candidates, []
        for block in candidates:
            self._wanted.pop(block, None)
            self._wanted[block] = Pin.DATA
            self._is_changed = True
        while len(self._wanted) > PINS_MAX:
            older = list(self._wanted)[:-ROUND_PINS]
            weak = [block for block in older if self._wanted[block] is not Pin.DATA]
            del self._wanted[weak[0] if weak else older[ROUND_PINS]]
        self._index()
        return candidates

    def is_any_stored(self, blocks: list[int]) -> bool:
        """Return whether one of these blocks has a stored checksum."""
        return any(self._stored.get(block, Pin.SPENT) is not Pin.SPENT for block in blocks)

    # Commits.

    @property
    def is_changed(self) -> bool:
        """Whether the next commit stores other pins than the last one."""
        return self._is_changed

    def stay_with(self, stored: PinTable) -> bool:
        """Return whether `on_commit_done` would change nothing that a write must ask about."""
        return self._stored == self._storing == stored == self._wanted

    def on_commit_begins(self) -> PinTable | None:
        """Return the pins that the commit must store, or None if they stay as they are."""
        is_changed, self._is_changed = self._is_changed, False
        self._storing = dict(self._wanted)
        return self._storing if is_changed else None

    def on_commit_done(self, stored: PinTable | None) -> None:
        """Take the pins that the engine holds now. None means those that it was given.

        The engine leaves out a block that it cannot read, and a spent one with a blank first
        sector. It may add one that no write can reach before this commit ends.
        """
        given, self._storing = self._storing, {}
        before, self._stored = self._stored, given if stored is None else stored
        if before == given == self._stored == self._wanted:
            return  # as after most commits
        for block, pin in given.items():
            if self._wanted.get(block) is pin and block not in self._stored:
                del self._wanted[block]
        for block, pin in self._stored.items():
            if self._wanted.get(block) is given.get(block):
                self._wanted[block] = pin
        self._index()

    def _index(self) -> None:
        self._ranges = None
        self._guarded = sorted({*self._wanted, *self._stored, *self._storing, *self._candidates})


def _holds_back(pin: Pin | None, is_zeroing: bool) -> bool:
    return pin is not None and (is_zeroing or pin is not Pin.SPENT)
