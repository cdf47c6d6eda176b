"""Histograms of latency. They are only reported, and never affect behaviour.

The clock is read once for each batch of requests and once for each batch of replies, never for each
request.
"""

from __future__ import annotations

from bisect import bisect_left
from time import monotonic
from typing import Final

from nbdserver.protocol import NBD_CMD_FLUSH, NBD_CMD_READ, NBD_CMD_WRITE
from nbdserver.requests import Request

#: The upper bounds of the buckets. A further bucket takes all longer times.
BOUNDS_S: Final[list[float]] = [
    *(0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005),
    *(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
]


class Histogram:
    """How many durations fell into each bucket, and their sum."""

    __slots__ = ("_counts", "sum_s")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, duration_s: float, count: int = 1) -> None:
        """Count `count` operations that each took `duration_s`."""
        self._counts[bisect_left(BOUNDS_S, duration_s)] += count
        self.sum_s += duration_s * count

    def counts(self) -> list[int]:
        """Return the count of each bucket. The counts are not cumulative."""
        return self._counts.copy()


class RequestLatency:
    """The time from the arrival of a whole request until its reply is ready, by command.

    The connections of one event loop may share an instance.
    """

    __slots__ = ("_replied_s", "flush", "other", "read", "write")

    def __init__(self) -> None:
        self.read = Histogram()
        self.write = Histogram()
        self.flush = Histogram()
        self.other = Histogram()
        #: When the current batch of replies began; 0 between batches.
        self._replied_s = 0.0

    def on_arrived(self, requests: list[Request]) -> None:
        """Stamp a batch of requests."""
        now_s = monotonic()
        self._replied_s = 0.0
        for request in requests:
            request.arrived_s = now_s

    def on_replied(self, request: Request) -> None:
        """Count a request of the current batch of replies."""
        if self._replied_s == 0.0:
            self._replied_s = monotonic()
        duration_s, command = self._replied_s - request.arrived_s, request.command
        if command == NBD_CMD_WRITE:
            self.write.add(duration_s, 1)
        elif command == NBD_CMD_READ:
            self.read.add(duration_s, 1)
        elif command == NBD_CMD_FLUSH:
            self.flush.add(duration_s, 1)
        else:
            self.other.add(duration_s, 1)

    def on_replies_sent(self) -> None:
        """End the current batch of replies."""
        self._replied_s = 0.0
