"""How fast a resync moves while it has chunks in flight. Its rests do not count."""

from __future__ import annotations

import math
from typing import Final

#: The time constant of the moving average.
AVERAGE_S: Final = 1.0


class Speed:
    """The speed of one resync."""

    def __init__(self) -> None:
        #: Moving sums of the acknowledged bytes, and of the time that they took.
        self._bytes = 0.0
        self._busy_s = 0.0
        self._acknowledged_s = 0.0
        #: Since when the resync has waited for its next acknowledgement; None if it awaits none.
        self._awaits_since_s: float | None = None

    @property
    def bytes_per_s(self) -> float:
        """The recent speed, or 0 while it is unknown."""
        return self._bytes / self._busy_s if self._busy_s else 0.0

    def silent_s(self, now_s: float) -> float:
        """Return how long chunks have been in flight without an acknowledgement."""
        return 0.0 if self._awaits_since_s is None else now_s - self._awaits_since_s

    def on_read(self, now_s: float) -> None:
        """Record that a chunk is in flight."""
        if self._awaits_since_s is None:
            self._awaits_since_s = now_s

    def on_acknowledged(self, now_s: float, count_bytes: int) -> None:
        """Record that the target has applied a chunk."""
        if self._awaits_since_s is None:
            return
        weight = math.exp((self._acknowledged_s - now_s) / AVERAGE_S)
        self._bytes = self._bytes * weight + count_bytes
        self._busy_s = self._busy_s * weight + now_s - self._awaits_since_s
        self._acknowledged_s = now_s
        self._awaits_since_s = now_s

    def on_drained(self) -> None:
        """Record that no chunk is in flight."""
        self._awaits_since_s = None
