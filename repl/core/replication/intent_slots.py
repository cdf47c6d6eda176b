"""Admission of client writes to the limited intent slots ("room" in identifiers).

At most `HOT_EXTENTS_MAX` extents are hot, that is, hold a write intent for recent writes. A write
that needs more slots than are free waits here until other intents are cleared. A waiting write has
only claimed its byte range, so that overlapping writes queue behind it.

A write whose extents are all hot normally bypasses the queue. Such writes could starve the first
waiter. So if a round of clearing frees too few slots for it, all new writes wait. The writes in
flight then finish, and every intent can be cleared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core.model.intents import Intents

if TYPE_CHECKING:
    from repl.core.replication.writes import Write


class Room:
    """The queue of writes that wait for intent slots, in arrival order."""

    def __init__(self, intents: Intents) -> None:
        self._intents = intents
        self.waiting: deque[Write] = deque()
        self._closed = False

    @property
    def wanted(self) -> int:
        """The number of slots that the first waiting write needs, or 0 if the queue is empty."""
        return self._missing(self.waiting[0]) if self.waiting else 0

    def takes(self, write: Write) -> bool:
        """Return True if a new write is admitted now. Otherwise queue it and return False."""
        missing = self._missing(write)
        if missing:
            admitted = not self.waiting and self._intents.has_room(missing)
        else:
            admitted = not self._closed
        if not admitted:
            self.waiting.append(write)
        return admitted

    def made(self, admit: Callable[[Write], None]) -> None:
        """Admit waiting writes while slots are free. Call once cleared intents are durable."""
        while self.waiting:
            missing = self._missing(self.waiting[0])
            if missing and not self._intents.has_room(missing):
                self._closed = True
                return
            admit(self.waiting.popleft())
        self._closed = False

    def clear(self) -> None:
        """Drop all waiting writes."""
        self.waiting.clear()
        self._closed = False

    def _missing(self, write: Write) -> int:
        return self._intents.missing(write.offset, write.length)
