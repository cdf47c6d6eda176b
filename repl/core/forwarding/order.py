"""The range-claim rule: each byte has at most one write that may still be replayed.

A write claims its range before it starts, and keeps it until its own node has the reply. An
overlapping write waits that long, in arrival order. A replay therefore only repeats the newest
write to its range.
"""

from __future__ import annotations

from repl.core.forwarding.effects import GatewayEntry
from repl.core.model.ranges import Ranges


class WriteOrder:
    """The claims of one gateway, and the writes that wait for one."""

    def __init__(self) -> None:
        self._ranges = Ranges()
        self.waiting: list[GatewayEntry] = []

    def admit(self, entry: GatewayEntry) -> bool:
        """Claim a write's range, or else queue the write. Return whether it may start."""
        if self._has_earlier_overlap(entry) or not self.seize(entry):
            entry.queued = True
            self.waiting.append(entry)
            return False
        return True

    def seize(self, entry: GatewayEntry) -> bool:
        """Claim a write's range ahead of the queue. Return False if a part of it is claimed."""
        assert entry.writes and not entry.claimed and not entry.queued
        entry.claimed = self._ranges.claim(entry.offset, entry.offset + entry.length)
        return entry.claimed

    def release(self, entry: GatewayEntry) -> None:
        """End a write's claim or its wait, if it has either. Call `take_admitted` afterwards."""
        if entry.claimed:
            entry.claimed = False
            self._ranges.remove(entry.offset)
        elif entry.queued:
            entry.queued = False
            self.waiting.remove(entry)

    def take_admitted(self) -> list[GatewayEntry]:
        """Claim for the queued writes that can start now, and return them in arrival order."""
        queued, self.waiting = self.waiting, []
        admitted = []
        for entry in queued:
            entry.queued = False
            if self.admit(entry):
                admitted.append(entry)
        return admitted

    def _has_earlier_overlap(self, entry: GatewayEntry) -> bool:
        start, end = entry.offset, entry.offset + entry.length
        for other in self.waiting:
            if other.offset < end and start < other.offset + other.length:
                return True
        return False
