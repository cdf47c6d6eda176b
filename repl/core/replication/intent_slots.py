"""The wait of writes for intent slots, which limits how much a crash leaves to resync."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from repl.core.model.intents import Intents
from repl.core.model.outbox import Op
from repl.core.model.write import Write


class IntentSlots:
    """The queue of writes that wait for intent slots, in arrival order.

    At most `HOT_REGIONS_MAX` regions are hot, that is, hold a write intent for recent writes. A
    write that needs more slots than are free waits here until other intents are cleared. A waiting
    write has only locked its byte range, so that overlapping writes queue behind it.

    A write whose regions are all hot normally bypasses the queue. Such writes could starve the
    first waiter. So if a round of clearing frees too few slots for it, all new writes wait. The
    writes in flight then finish, and every intent can be cleared.
    """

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
            admitted = not self.waiting and self._intents.has_free_slots(missing)
        else:
            admitted = not self._closed
        if not admitted:
            self.waiting.append(write)
        return admitted

    def admit_waiting(self, admit: Callable[[Write], None]) -> None:
        """Admit waiting writes while slots are free. Call once cleared intents are durable."""
        while self.waiting:
            missing = self._missing(self.waiting[0])
            if missing and not self._intents.has_free_slots(missing):
                self._closed = True
                return
            admit(self.waiting.popleft())
        self._closed = False

    def abandon(self) -> list[Op]:
        """Drop all waiting writes, and return their requests."""
        dropped = [write.op for write in self.waiting]
        self.waiting.clear()
        self._closed = False
        return dropped

    def _missing(self, write: Write) -> int:
        return (
            self._intents.missing(write.intent_offset, write.intent_bytes)
            if write.intent_bytes
            else 0
        )
