"""Flap damping: a wait that doubles while something keeps happening. It reads no clock."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

DOUBLINGS_MAX: Final = 4
#: After a calm of this many first waits, the count begins anew.
FORGET_FACTOR: Final = 60


@dataclass(slots=True)
class Damper:
    """The recent occurrences of one thing. `first_s` is the wait after a single one."""

    count: int = 0
    last_s: float = -math.inf

    def note(self, now_s: float, first_s: float) -> None:
        """Count an occurrence."""
        is_forgotten = now_s - self.last_s > FORGET_FACTOR * first_s
        self.count = 1 if is_forgotten else self.count + 1
        self.last_s = now_s

    def prolong(self, now_s: float) -> None:
        """Begin the wait again, without doubling it."""
        self.last_s = now_s

    def left_s(self, now_s: float, first_s: float) -> float:
        """Return what is left of the wait; 0 if it is over."""
        wait_s = first_s * 2.0 ** min(self.count - 1, DOUBLINGS_MAX)
        return max(0.0, self.last_s + wait_s - now_s)
