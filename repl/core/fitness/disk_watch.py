"""How long a node's disks take, from a sample of the running operations at each tick.

Sampling costs a request nothing. `DiskWatch` only measures. Its clock stands still during a process
pause, in which a finished operation cannot be reported.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping
from typing import Final

from repl.core.model.timeouts import PAUSE_S

#: The disks stall if an operation waits for this long, and none ends meanwhile. A deep queue on a
#: slower kind of disk makes operations wait too, but some end all the time.
STALL_S: Final = 1.0
#: How long a wait or a stall is remembered. It exceeds the interval between two probes.
MEMORY_S: Final = 6.0


class DiskWatch:
    """The waits for the backing and the metadata file."""

    def __init__(self, now_s: float) -> None:
        #: The time for which this process has run, on which all of the following are measured.
        self.clock_s = 0.0
        self._sampled_s = now_s
        #: When each running operation was first seen, and its description.
        self._running: dict[Hashable, tuple[float, str]] = {}
        self._ended = 0
        self._moved_s = 0.0
        self._peak_s = self._peaked_s = 0.0
        self._first_stall_s = self._last_stall_s = -math.inf
        #: When an operation was last seen that had waited for `STALL_S`.
        self.lagged_s = -math.inf
        #: The age and the description of the oldest running operation.
        self.wait_s, self.what = 0.0, ""

    def sample(
        self, now_s: float, running: Mapping[Hashable, str], ended: int, allowance_s: float
    ) -> None:
        """Take the operations that run now, and the number of all that have ended.

        A stall must last `allowance_s` longer, as during a sync with much to write.
        """
        clock_s = self.clock_s = self.clock_s + min(now_s - self._sampled_s, PAUSE_S)
        self._sampled_s, known = now_s, self._running
        self._running = {key: known.get(key, (clock_s, what)) for key, what in running.items()}
        since_s, self.what = min(self._running.values(), default=(clock_s, ""))
        self.wait_s = clock_s - since_s
        if ended != self._ended:
            self._ended, self._moved_s = ended, clock_s
        if self.wait_s >= self._peak_s or clock_s - self._peaked_s > MEMORY_S:
            self._peak_s, self._peaked_s = self.wait_s, clock_s
        if self.wait_s >= STALL_S:
            self.lagged_s = clock_s
        if min(self.wait_s, clock_s - self._moved_s) >= STALL_S + allowance_s:
            if self.slow_s is None:
                self._first_stall_s = clock_s
            self._last_stall_s = clock_s

    def forget_stalls(self) -> None:
        """End the series of stalls, unless an operation still waits."""
        if self.wait_s < STALL_S:
            self._last_stall_s = -math.inf

    @property
    def recent_wait_s(self) -> float:
        """The longest wait of about the last `MEMORY_S`."""
        return self._peak_s

    @property
    def slow_s(self) -> float | None:
        """The time from the first to the latest of a series of stalls; None without one."""
        if self.clock_s - self._last_stall_s > MEMORY_S:
            return None
        return self._last_stall_s - self._first_stall_s
