"""Which replicas keep clients waiting, from samples of what the primary waits for.

Sampling costs a request nothing. `Delays` only measures, and no decision depends on it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

#: A request is slow if it takes longer than this. It is a bound of the latency histograms.
SLOW_S: Final = 2.5
#: For this long, a sample counts and a replica stays named.
MEMORY_S: Final = 60.0
#: Slow requests must have been waiting for this long in all, so that one hiccup names no replica.
WAITED_S_MIN: Final = 6.0
#: A replica is named if it was behind for this share of that time.
BEHIND_SHARE_MIN: Final = 0.75
#: A sample stands for no more time than this. After a longer gap, the process was paused or idle.
SPAN_S_MAX: Final = 1.0
#: A sync, or an operation on the primary's own disk, holds requests up once it is this old.
LATE_S: Final = 0.5
#: A client's full queue crawls if it has no more bytes than this, and still takes `CRAWL_S`.
#: That is at most 16 MiB/s, so a saturated gigabit link does not count.
CRAWL_BYTES_MAX: Final = 4 << 20
CRAWL_S: Final = 0.25
#: A queue counts as full from this share of its limit, because requests end in batches.
FULL_SHARE: Final = 0.75


def is_crawling(queue_share: float, queue_bytes: int, median_s: float) -> bool:
    """Return whether a client's further requests pile up on its side, where none is timed."""
    return queue_share >= FULL_SHARE and queue_bytes <= CRAWL_BYTES_MAX and median_s >= CRAWL_S


def furthest_behind(own_writes: int, writes: Mapping[str, int]) -> list[str]:
    """Return the replicas that hold writes up, given how many each has yet to apply.

    Equal disks under one load have about equal queues, and none of them is to blame.
    """
    most = max(writes.values(), default=0)
    return [node for node, count in writes.items() if count > 2 * own_writes and 2 * count >= most]


@dataclass(slots=True)
class _Sample:
    at_s: float
    span_s: float
    behind: Collection[str]
    #: A request that turned out to be slow was waiting at that time.
    has_slow_request: bool = False


class Delays:
    """The recent waits of one primary's clients."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()
        self._in_sync: set[str] = set()
        #: By node: when it was last found to keep clients waiting.
        self._named_s: dict[str, float] = {}

    @property
    def slow_nodes(self) -> list[str]:
        """The nodes whose replicas keep clients waiting, as of the last sample."""
        return sorted(self._named_s)

    def sample(
        self, now_s: float, in_sync: Collection[str], behind: Collection[str], slowest_s: float
    ) -> None:
        """Take the other replicas that are in sync, and those of them that are behind now.

        slowest_s: the time of the slowest write or flush that has ended since the last sample.
        """
        samples = self._samples
        if self._in_sync != set(in_sync):
            # The pause for a replica that fails or joins is no slowness.
            self._in_sync = set(in_sync)
            samples.clear()
        span_s = min(now_s - samples[-1].at_s, SPAN_S_MAX) if samples else 0.0
        samples.append(_Sample(now_s, span_s, behind))
        while now_s - samples[0].at_s > MEMORY_S:
            samples.popleft()
        if slowest_s >= SLOW_S:
            self._on_slow_request(now_s, slowest_s)
        self._named_s = {
            node: named_s
            for node, named_s in self._named_s.items()
            if node in in_sync and now_s - named_s < MEMORY_S
        }

    def _on_slow_request(self, now_s: float, duration_s: float) -> None:
        for each in self._samples:
            each.has_slow_request |= now_s - each.at_s < duration_s
        waits = [each for each in self._samples if each.has_slow_request]
        waited_s = sum(each.span_s for each in waits)
        if waited_s < WAITED_S_MIN:
            return
        for node in self._in_sync:
            behind_s = sum(each.span_s for each in waits if node in each.behind)
            if behind_s >= BEHIND_SHARE_MIN * waited_s:
                self._named_s[node] = now_s
