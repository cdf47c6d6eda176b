"""The locks on byte ranges that make all replicas apply overlapping writes in the same order.

A write locks its range until it is complete. A resync or a check locks a range with a
`Reservation`, so that no write changes the range while it is read.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.model.lane import Range
from repl.core.model.outbox import Op
from repl.core.model.ranges import Ranges
from repl.core.model.write import Write
from repl.core.state.volume_state import VolumeState


class Reservation:
    """A range that a resync or a check briefly locks against writes. It queues like a write."""

    __slots__ = ("epoch", "granted", "length", "offset")

    def __init__(self, offset: int, length: int, granted: Callable[[], None]) -> None:
        self.offset = offset
        self.length = length
        self.granted = granted
        self.epoch = -1

    @property
    def is_granted(self) -> bool:
        """Whether `granted` has been called."""
        return self.epoch >= 0

    def overlaps(self, other: Write | Reservation) -> bool:
        """Return whether the two ranges share a byte."""
        return (
            other.offset < self.offset + self.length and self.offset < other.offset + other.length
        )


class RangeLocks:
    """The locked ranges of a volume, and the writes and reservations that wait for one.

    `begin` continues a write that has waited for its lock. `admit` continues an overtaken one.
    `on_released` is called before the queue goes on behind a reservation. It may withdraw writes.
    """

    def __init__(
        self,
        volume: VolumeState,
        begin: Callable[[Write], None],
        admit: Callable[[Write], None],
        on_released: Callable[[], None],
    ) -> None:
        self._volume = volume
        self._begin = begin
        self._admit = admit
        self._on_released = on_released
        self.ranges = Ranges()
        #: The number of writes that are in flight in the lane. Their ranges are locked there.
        self.in_lane = 0
        #: Writes and reservations that overlap a locked range, or an earlier entry of this list.
        self.blocked: list[Write | Reservation] = []
        #: The reservations that `overtake` has granted.
        self.overtaking: list[Reservation] = []
        #: The writes that have their lock, but whose admission waits for such a reservation.
        self.overtaken: list[Write] = []
        #: Incremented by `abandon`, which ends the reservations without telling their owners.
        self._epoch = 0

    @property
    def has_blocked_write(self) -> bool:
        """Whether a write waits for an overlapping write or reservation."""
        return bool(self.overtaken) or any(isinstance(entry, Write) for entry in self.blocked)

    def waiting_writes(self) -> list[Write]:
        """Return the writes that wait for an overlapping write or reservation."""
        blocked = [entry for entry in self.blocked if isinstance(entry, Write)]
        return blocked + self.overtaken

    def busy_ranges(self, before_reads: list[Write]) -> list[Range]:
        """Return the ranges that a new write in the lane would have to wait for.

        Those of `before_reads` are strict, so that reads wait for them too.
        """
        strict = {(write.offset, write.offset + write.length) for write in before_reads}
        locked = [(start, end, True) for start, end in strict]
        locked += [
            (start, end, False) for start, end in self.ranges.all() if (start, end) not in strict
        ]
        return locked + [(each.offset, each.offset + each.length, False) for each in self.blocked]

    def lock(self, entry: Write | Reservation) -> bool:
        """Lock the entry's range and return True, or queue the entry and return False.

        An entry is queued if it overlaps a locked range, or a queued entry, which must go first.
        """
        start = entry.offset
        end = start + entry.length
        if self.in_lane:
            self._volume.lane.recall_range(start, end)
        if self.blocked and any(
            other.offset < end and start < other.offset + other.length for other in self.blocked
        ):
            self.blocked.append(entry)
            return False
        if self.ranges.claim(start, end):
            return True
        self.blocked.append(entry)
        return False

    def retry_blocked(self) -> None:
        """Continue the queued entries that can lock their range now. Call after an unlock."""
        waiting = self.blocked
        self.blocked = []
        for entry in waiting:
            if not self.lock(entry):
                continue
            if isinstance(entry, Write):
                self._begin(entry)
            elif not entry.is_granted:
                self._grant(entry)

    def withdraw_writes(self) -> list[Write]:
        """Remove the writes from the queue, and return them in their order."""
        writes = [entry for entry in self.blocked if isinstance(entry, Write)]
        self.blocked = [entry for entry in self.blocked if not isinstance(entry, Write)]
        return writes

    def adopt(self, write: Write) -> None:
        """Take over the lock of a write that leaves the lane."""
        is_locked = self.ranges.claim(write.offset, write.offset + write.length)
        assert is_locked, "two writes to one range are in flight"
        self.in_lane -= 1

    def reserve(self, reservation: Reservation) -> None:
        """Lock a range against writes. The lock is granted once earlier writes to it complete."""
        if self.lock(reservation):
            self._grant(reservation)

    def overtake(self, reservation: Reservation) -> None:
        """Grant a queued reservation now. `verify/overtaking.py` decides when that is safe."""
        if reservation not in self.blocked:
            return
        # At the head of the queue, it holds back all that has yet to lock its range.
        self.blocked.remove(reservation)
        self.blocked.insert(0, reservation)
        self.overtaking.append(reservation)
        self._grant(reservation)

    def is_overtaken(self, write: Write) -> bool:
        """Return whether a write that has its lock must still wait for a reservation."""
        return any(reservation.overlaps(write) for reservation in self.overtaking)

    def release(self, reservation: Reservation) -> None:
        """Unlock a reserved range, or cancel a reservation that has not been granted yet."""
        if reservation in self.blocked:
            self.blocked.remove(reservation)
        elif reservation.epoch == self._epoch:
            self.ranges.remove(reservation.offset)
        self._on_released()
        if reservation in self.overtaking:
            self.overtaking.remove(reservation)
            overtaken = self.overtaken
            self.overtaken = []
            for write in overtaken:
                self._admit(write)
        self.retry_blocked()

    def _grant(self, reservation: Reservation) -> None:
        reservation.epoch = self._epoch
        reservation.granted()

    def abandon(self) -> list[Op]:
        """Drop all locks and all that waits for one. Return the requests that waited."""
        dropped = [write.op for write in self.waiting_writes()]
        self.ranges = Ranges()
        self.blocked.clear()
        self.overtaking.clear()
        self.overtaken.clear()
        self._epoch += 1
        return dropped
