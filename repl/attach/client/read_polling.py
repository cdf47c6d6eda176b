"""Busy polling for the reply to a lone small read, which saves the relay a wake-up.

The relay does not poll for the next request, because the client needs the processor to make it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from nbdserver.linux.calls import boot_time_s

#: The largest read whose reply is polled for, and for how long.
READ_BYTES_MAX: Final = 32 << 10
WINDOW_S: Final = 600e-6
#: Polling that ends this late has lost the processor to work that a wake-up would have preempted.
CROWDED_S: Final = 1.5e-3
#: The shortest pause after that, and the longest of any kind.
CROWDED_PAUSE_READS: Final = 32
PAUSE_READS_MAX: Final = 1024

Events = list[tuple[int, int]]


class ReadPolling:
    """Polls while that pays. Each failure pauses it, for twice as many reads as the last one."""

    def __init__(
        self,
        poll: Callable[[int], Events],
        now_s: Callable[[], float] = boot_time_s,
        give_way: Callable[[], None] = os.sched_yield,
    ) -> None:
        self._poll = poll
        self._now_s = now_s
        self._give_way = give_way
        self._pause_reads = 0
        self._reads_to_skip = 0

    def after_read(self) -> Events:
        """Return the next events, or none if the caller has to sleep for them."""
        events: Events = []
        if self._reads_to_skip:
            self._reads_to_skip -= 1
            return events
        begun_s, spent_s = self._now_s(), 0.0
        while not events and spent_s < WINDOW_S:
            self._give_way()
            events = self._poll(0)
            spent_s = self._now_s() - begun_s
        if events and spent_s < CROWDED_S:
            self._pause_reads = self._pause_reads * 3 // 4
        else:
            more = 1 if spent_s < CROWDED_S else CROWDED_PAUSE_READS
            self._pause_reads = min(2 * self._pause_reads + more, PAUSE_READS_MAX)
            self._reads_to_skip = self._pause_reads
        return events
