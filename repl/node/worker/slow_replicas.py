"""Sampling which replicas keep clients waiting. `repl.core.model.delays` has the rule."""

from __future__ import annotations

from nbdserver.latency import BOUNDS_S, RequestLatency
from repl.core import link_queries
from repl.core.model.delays import Delays
from repl.core.volume import Volume


class SlowReplicas:
    """The slow replicas of one volume. It reads the histograms that the worker keeps anyway."""

    def __init__(self, latency: RequestLatency) -> None:
        self._latency = latency
        self._counts = self._count_requests()
        self._delays = Delays()

    @property
    def nodes(self) -> list[str]:
        """The nodes of those replicas."""
        return self._delays.slow_nodes

    def sample(self, volume: Volume) -> None:
        """Look at the volume. Call it about twice a second while clients use that."""
        before = self._counts
        self._counts = self._count_requests()
        buckets = zip((0.0, *BOUNDS_S), before, self._counts, strict=True)
        slowest_s = max((above_s for above_s, old, new in buckets if new > old), default=0.0)
        in_sync = volume.query(link_queries.receivers_in_sync)
        behind = volume.query(link_queries.receivers_behind)
        self._delays.sample(volume.now, in_sync, behind, slowest_s)

    def _count_requests(self) -> list[int]:
        """Return the number of writes and flushes in each bucket. A read waits for no replica."""
        buckets = zip(self._latency.write.counts(), self._latency.flush.counts(), strict=True)
        return [writes + flushes for writes, flushes in buckets]
