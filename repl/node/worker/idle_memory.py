"""When a worker returns its unused buffers to the kernel.

Buffers are kept for the next request, because new memory costs a page fault for every page. A node
may have hundreds of idle volumes, however, and each would keep what its largest burst has needed.
"""

from __future__ import annotations

import math

from repl.core.rest import REST_AFTER_S, ROUND_S

#: This is reached before the volume rests, when the worker's heartbeat becomes slow.
IDLE_AFTER_S = REST_AFTER_S / 2
#: A resync, a verify and a snapshot's reader use buffers without any client of the volume.
REPEAT_S = ROUND_S / 2


class ReleaseSchedule:
    """The times of the releases. It has no timer, so that it never wakes an idle worker."""

    def __init__(self) -> None:
        self._released_s = -math.inf

    def on_background_work(self) -> None:
        """Make the next turn due at once, unless clients are active."""
        self._released_s = -math.inf

    def take_turn(self, now_s: float, used_s: float) -> bool:
        """Return whether to release now, and note that. Clients were last active at `used_s`."""
        if now_s - used_s < IDLE_AFTER_S:
            return False
        if used_s < self._released_s and now_s - self._released_s < REPEAT_S:
            return False
        self._released_s = now_s
        return True
