"""For how long some work has not gone on."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Stall:
    """The clock of one piece of work, such as a resync.

    Work that keeps starting again looks busy, and never ends. So only a new best result clears
    the time that was lost.
    """

    #: Since the work last went on. It is above 0 exactly while the work stands still.
    still_s: float = 0.0
    #: All time that it has stood still since its best result.
    lost_s: float = 0.0
    _best: int | None = None
    _seen_s: float | None = None

    def observe(self, now_s: float, result: int | None) -> None:
        """Note how far the work has come, or None if it stands still. A higher result is better."""
        passed_s = 0.0 if self._seen_s is None else now_s - self._seen_s
        self._seen_s = now_s
        if result is None:
            # It may have stopped only just now.
            passed_s = passed_s if self.still_s else 1e-3
            self.still_s, self.lost_s = self.still_s + passed_s, self.lost_s + passed_s
            return
        self.still_s = 0.0
        if self._best is None or result > self._best:
            self._best, self.lost_s = result, 0.0
