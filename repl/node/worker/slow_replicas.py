"""Sampling which replicas keep clients waiting. `repl.core.model.delays` has the rule."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate

from nbdserver.connection import Connection
from nbdserver.latency import BOUNDS_S, RequestLatency
from repl.core import link_queries
from repl.core.model.delays import Delays, is_crawling
from repl.core.volume import Volume


class SlowReplicas:
    """The slow replicas of one volume. It reads the histograms that the worker keeps anyway."""

    def __init__(self, latency: RequestLatency) -> None:
        self._latency = latency
        self._counts = self._count_requests()
        self._delays = Delays()
        #: Since when a client's queue has been crawling. That counts as one long request.
        self._crawling_since_s: float | None = None

    @property
    def nodes(self) -> list[str]:
        """The nodes of those replicas."""
        return self._delays.slow_nodes

    def sample(self, volume: Volume, clients: Iterable[Connection]) -> None:
        """Look at the volume. Call it about twice a second while clients use that.

        clients: those that wait for no I/O limit.
        """
        before = self._counts
        self._counts = self._count_requests()
        ended = [new - old for old, new in zip(before, self._counts, strict=True)]
        crawled_s = self._time_crawl(volume.now, clients, _quantile_s(ended, 0.5))
        slowest_s = max(_quantile_s(ended, 1.0), crawled_s)
        in_sync = volume.query(link_queries.receivers_in_sync)
        behind = volume.query(link_queries.receivers_behind)
        self._delays.sample(volume.now, in_sync, behind, slowest_s)

    def _time_crawl(self, now_s: float, clients: Iterable[Connection], median_s: float) -> float:
        if not any(is_crawling(_share(each), each.bytes_in_flight, median_s) for each in clients):
            self._crawling_since_s = None
            return 0.0
        if self._crawling_since_s is None:
            self._crawling_since_s = now_s
        return now_s - self._crawling_since_s

    def _count_requests(self) -> list[int]:
        """Return the number of writes and flushes in each bucket. A read waits for no replica."""
        buckets = zip(self._latency.write.counts(), self._latency.flush.counts(), strict=True)
        return [writes + flushes for writes, flushes in buckets]


def _quantile_s(counts: list[int], share: float) -> float:
    """Return the lower bound of the bucket that has this quantile; 0 without any request."""
    return (0.0, *BOUNDS_S)[bisect_left(list(accumulate(counts)), share * sum(counts))]


def _share(client: Connection) -> float:
    """Return how much of its limit of requests in flight a client uses."""
    return client.requests_in_flight / (client.requests_in_flight + client.free_requests)
