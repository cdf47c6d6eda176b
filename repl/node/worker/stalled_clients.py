"""Detection of connected NBD clients whose requests have stopped completing, as on a hung disk.

It compares counters whenever the status is built, and so costs nothing per request.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

from nbdserver.connection import Connection

#: A client is stalled when it has had requests in flight this long, and none has completed.
STALLED_S: Final = 5.0


class StalledClients:
    """The stall detector for one volume's connections."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        #: For each busy connection: its count of completed requests, and when that last changed.
        self._progress: dict[Connection, tuple[int, float]] = {}

    def count(self, connections: Iterable[Connection]) -> int:
        """Return how many of the connections are stalled. Call it about once a second."""
        now_s = self._clock()
        before, self._progress = self._progress, {}
        for connection in connections:
            if connection.requests_in_flight:
                completed = connection.requests - connection.requests_in_flight
                seen, since_s = before.get(connection, (completed, now_s))
                self._progress[connection] = (completed, since_s if seen == completed else now_s)
        return sum(now_s - since_s >= STALLED_S for _, since_s in self._progress.values())
