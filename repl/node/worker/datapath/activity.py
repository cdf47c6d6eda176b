"""Whether clients use the replica, and how fast they are answered."""

from __future__ import annotations

from collections.abc import Callable

from repl.core.volume import Volume
from repl.node.worker.datapath.limiter import Limiter


class ClientActivity:
    """The clients' use of one replica, sampled at each full tick.

    `timed` returns the number of replies so far, and the sum of their latencies in seconds.
    """

    def __init__(
        self, volume: Volume, limiter: Limiter, timed: Callable[[], tuple[int, float]]
    ) -> None:
        self._volume = volume
        self._limiter = limiter
        self._timed = timed
        #: When a sample last found that clients had used the replica.
        self.used_s = volume.now
        #: Set by the worker while the volume has long been unused, and its status does not change.
        self.is_quiet = False
        self._sampled_s = volume.now
        #: As of `used_s`: `Volume.requests`, and the result of `timed`.
        self._requests = 0
        self._last_timed = timed()

    def sample(self) -> None:
        """Update `used_s`, and give the clients' latency to the budget for background work."""
        volume = self._volume
        span_s = volume.now - self._sampled_s
        self._sampled_s = volume.now
        if volume.requests == self._requests:
            return
        self._requests = volume.requests
        self.used_s = volume.now
        replies_before, latency_before_s = self._last_timed
        self._last_timed = self._timed()
        replies_now, latency_now_s = self._last_timed
        replies = replies_now - replies_before
        if self._limiter.is_on and not volume.serving:
            replies = 0  # they were forwarded, and their latency includes the wait for a limit
        volume.budget.on_clients(volume.now, span_s, replies, latency_now_s - latency_before_s)
