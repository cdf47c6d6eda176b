"""A backing with silent damage.

The image keeps the right content, so the checkers of replication still hold. A **flaw** makes one
sector show something else to `seen`, until the sector is written. A flaw that is copied to the
other node arrives there as a flaw too, and not in the image.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass

from repl.core.model.write import Write
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, DataDisk, Loss, Operation

#: The top byte of a sector's version, which is 0. In a resync's frame it names a flaw.
TAG_AT = 7
TAGS_MAX = 127


@dataclass(eq=False, slots=True)
class Flaw:
    """What a sector shows in place of its content."""

    shown: bytes
    planted_s: int
    #: No valid digest has guarded it at some time, so it may spread or pass as right.
    is_exposed: bool
    #: The snapshots that never have it: an operator has accepted it although a good copy existed.
    good_in: frozenset[int] = frozenset()
    #: All replicas showed the same block when a check read it.
    was_shared: bool = False
    #: The write that has taken its digest, and is about to replace it.
    exposed_by: Write | None = None


class _Flawed(bytes):
    """An unsynced version of a sector that has a flaw."""

    flaw: Flaw


def _with_flaw(version: bytes, flaw: Flaw) -> _Flawed:
    flawed = _Flawed(version)
    flawed.flaw = flaw
    return flawed


def block_of(place: int) -> int:
    return place - place % BLOCK_BYTES


class FlawedDisk(DataDisk):
    """A data disk with flaws and unreadable sectors, both by their offset."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.flaws: dict[int, Flaw] = {}
        self.bad: set[int] = set()
        #: All flaws that each sector has had on either node. A tag is an index from 1.
        self.known: dict[int, list[Flaw]] = {}
        #: Called with the offset of a sector whose content is about to change.
        self.on_change: Callable[[int], None] = lambda _place: None

    def in_range(self, offset: int, length: int) -> dict[int, Flaw]:
        return {at: flaw for at, flaw in self.flaws.items() if offset <= at < offset + length}

    def bad_in(self, offset: int, length: int) -> set[int]:
        return {at for at in self.bad if offset <= at < offset + length}

    def shown(self, offset: int, length: int) -> bytearray:
        """Return a range with its flaws."""
        data = self.image[offset : offset + length]
        for at, flaw in self.in_range(offset, length).items():
            data[at - offset : at - offset + SECTOR_BYTES] = flaw.shown
        return data

    def seen(self, offset: int, length: int) -> bytearray:
        """Read a range as the product does."""
        if Operation.READ in self.failing:
            raise OSError(errno.ENXIO, "the whole disk is gone")
        if self.bad_in(offset, length):
            raise OSError(errno.EIO, "a bad sector")
        return self.shown(offset, length)

    def plant(self, place: int, flaw: Flaw) -> None:
        """Give a durable sector a flaw."""
        self.flaws[place] = flaw
        self.allocated[place // BLOCK_BYTES] = 1
        self.known.setdefault(place, []).append(flaw)

    def find(self, place: int, sector: bytes) -> Flaw | None:
        """Return the flaw that shows this here, or else one that has shown it."""
        earlier = sorted(self.known.get(place, ()), key=lambda flaw: not flaw.is_exposed)
        flaws = [*self.in_range(place, 1).values(), *earlier]
        return next((flaw for flaw in flaws if flaw.shown == sector), None)

    def tagged(self, place: int, flaw: Flaw) -> bytes:
        """Return a sector that `pwrite` takes for this disk's content with this flaw."""
        sector = self.image[place : place + SECTOR_BYTES]
        sector[TAG_AT] = self.known[place].index(flaw) + 1
        return bytes(sector)

    def pwrite(self, offset: int, data: bytes | bytearray | memoryview) -> None:
        self.check(Operation.WRITE)
        plain, arriving = bytearray(data), {}
        for start in range(0, len(plain), SECTOR_BYTES):
            place, tag = offset + start, plain[start + TAG_AT]
            if 0 < tag <= TAGS_MAX:
                arriving[place], plain[start + TAG_AT] = self.known[place][tag - 1], 0
            if plain[start : start + SECTOR_BYTES] != self.image[place : place + SECTOR_BYTES]:
                self.on_change(place)
        leaving = self.in_range(offset, len(plain))
        super().pwrite(offset, plain)
        for place, flaw in leaving.items():
            self._unsynced[place][-2] = _with_flaw(self._unsynced[place][-2], flaw)
            del self.flaws[place]
        for place, flaw in arriving.items():
            self._unsynced[place][-1] = _with_flaw(self._unsynced[place][-1], flaw)
            self.flaws[place] = flaw
        self.bad -= self.bad_in(offset, len(plain))

    def overwrite_durably(self, offset: int, data: bytes) -> None:
        super().overwrite_durably(offset, data)
        for place in self.in_range(offset, len(data)):
            del self.flaws[place]

    def lose_power(self, loss: Loss, choice: random.Random, *, tear: float = 0.0) -> None:
        kept = self.losses(loss, choice)
        self._unsynced = {place: [sector] for place, sector in kept}
        super().lose_power(Loss.ALL, choice)
        for place, sector in kept:
            self.flaws.pop(place, None)
            if isinstance(sector, _Flawed):
                self.flaws[place] = sector.flaw
                self.allocated[place // BLOCK_BYTES] = 1

    def wipe(self) -> None:
        super().wipe()
        self.flaws.clear()
        self.bad.clear()
