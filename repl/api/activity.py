"""Throughput and latency between two readings of a volume's status. Pure arithmetic.

`replctl status --watch` and the web page both show these values.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, get_args

from repl.api.schema import LatencyStatus, VolumeStatus

Kind = Literal["read", "write", "flush", "other", "peer", "sync"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)


@dataclass(frozen=True, slots=True)
class Latency:
    """The operations of one kind that ended in an interval. The quantiles are estimates."""

    per_s: float
    mean_s: float
    median_s: float
    p99_s: float


@dataclass(frozen=True, slots=True)
class Activity:
    """What a volume did in an interval. A latency is None if no such operation ended in it."""

    read_bytes_per_s: float
    write_bytes_per_s: float
    requests_per_s: float
    read: Latency | None
    write: Latency | None
    flush: Latency | None
    #: Reads, writes and flushes together.
    request: Latency | None
    peer: Latency | None
    sync: Latency | None


def between(before: VolumeStatus, after: VolumeStatus) -> Activity | None:
    """Return a volume's activity between two readings.

    Returns None if a reading has no counters, if no time has passed, or if the counters have
    restarted.
    """
    old, new = before.get("latency"), after.get("latency")
    old_nbd, new_nbd = before.get("nbd"), after.get("nbd")
    if not (old and new and old_nbd and new_nbd) or before["worker_pid"] != after["worker_pid"]:
        return None
    interval_s = new["clock_s"] - old["clock_s"]
    if interval_s <= 0 or any(sum(new[k]["counts"]) < sum(old[k]["counts"]) for k in KINDS):
        return None
    return Activity(
        read_bytes_per_s=(new_nbd["bytes_read"] - old_nbd["bytes_read"]) / interval_s,
        write_bytes_per_s=(new_nbd["bytes_written"] - old_nbd["bytes_written"]) / interval_s,
        requests_per_s=(new_nbd["requests"] - old_nbd["requests"]) / interval_s,
        read=_latency(old, new, ["read"]),
        write=_latency(old, new, ["write"]),
        flush=_latency(old, new, ["flush"]),
        request=_latency(old, new, ["read", "write", "flush"]),
        peer=_latency(old, new, ["peer"]),
        sync=_latency(old, new, ["sync"]),
    )


def quantile(share: float, bounds_s: Sequence[float], counts: Sequence[int]) -> float:
    """Estimate the duration that `share` of the operations did not exceed.

    Like Prometheus, it interpolates linearly within a bucket, and gives the highest bound for the
    bucket beyond it. At least one count must be positive.
    """
    rank, lower_s = share * sum(counts), 0.0
    for upper_s, count in zip(bounds_s, counts, strict=False):
        if count and rank <= count:
            return lower_s + (upper_s - lower_s) * rank / count
        rank, lower_s = rank - count, upper_s
    return lower_s


def _latency(old: LatencyStatus, new: LatencyStatus, kinds: Iterable[Kind]) -> Latency | None:
    bounds_s = new["bounds_s"]
    counts, sum_s = [0] * (len(bounds_s) + 1), 0.0
    for kind in kinds:
        pairs = zip(counts, new[kind]["counts"], old[kind]["counts"], strict=True)
        counts = [so_far + now - then for so_far, now, then in pairs]
        sum_s += new[kind]["sum_s"] - old[kind]["sum_s"]
    if not (total := sum(counts)):
        return None
    return Latency(
        per_s=total / (new["clock_s"] - old["clock_s"]),
        mean_s=sum_s / total,
        median_s=quantile(0.5, bounds_s, counts),
        p99_s=quantile(0.99, bounds_s, counts),
    )
