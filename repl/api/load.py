"""Each volume's load between two samples of the cluster, for `replctl top`. Pure arithmetic.

Counters are compared node by node, each by its own clock, and the rates are then added. So a new
primary needs no special case, and clients that a secondary forwards count too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Final

from repl.api.activity import quantile
from repl.api.samples import (
    ClusterSample,
    CountersSample,
    ReplicaSample,
    ResyncSample,
    State,
    VolumeSample,
)


@dataclass(frozen=True, slots=True)
class VolumeLoad:
    """One row. Its fields are those of the JSON.

    The rates are None if they are unknown. The latencies are also None if no request has ended.
    """

    name: str
    primary: str | None
    state: str
    resync: ResyncSample | None
    unanswered: list[str]
    requests_per_s: float | None
    read_bytes_per_s: float | None
    write_bytes_per_s: float | None
    latency_mean_s: float | None
    latency_p99_s: float | None


#: By the values of `--sort`: how busy a volume is.
MEASURES: Final[Mapping[str, Callable[[VolumeLoad], float]]] = {
    "requests": lambda load: load.requests_per_s or 0,
    "throughput": lambda load: (load.read_bytes_per_s or 0) + (load.write_bytes_per_s or 0),
    "latency": lambda load: load.latency_mean_s or 0,
}


@dataclass(frozen=True, slots=True)
class _Growth:
    """By how much one node's counters have grown."""

    interval_s: float
    requests: int
    bytes_read: int
    bytes_written: int
    bounds_s: list[float]
    counts: list[int]
    sum_s: float


def between(before: ClusterSample | None, after: ClusterSample, measure: str) -> list[VolumeLoad]:
    """Return the volumes of `after`, the busiest first. Among equals, those in sync are last."""
    earlier = {(each["name"], each["id"]): each for each in before["volumes"]} if before else {}
    loads = [_load(earlier.get((each["name"], each["id"])), each) for each in after["volumes"]]

    def rank(load: VolumeLoad) -> tuple[float, bool, str]:
        return -MEASURES[measure](load), load.state == State.IN_SYNC, load.name

    return sorted(loads, key=rank)


def _load(before: VolumeSample | None, after: VolumeSample) -> VolumeLoad:
    primaries = _primaries_of(after)
    growths = _growths(before, after)
    resyncs = (each["resync"] for each in (*primaries, *after["replicas"]))
    mean_s, p99_s = _latency(growths or [])

    def rate(amount: Callable[[_Growth], int]) -> float | None:
        if growths is None:
            return None
        return sum(amount(each) / each.interval_s for each in growths)

    return VolumeLoad(
        name=after["name"],
        primary=primaries[0]["node"] if primaries else None,
        state=_state_of(after),
        resync=next(filter(None, resyncs), None),
        unanswered=after["unanswered"],
        requests_per_s=rate(lambda each: each.requests),
        read_bytes_per_s=rate(lambda each: each.bytes_read),
        write_bytes_per_s=rate(lambda each: each.bytes_written),
        latency_mean_s=mean_s,
        latency_p99_s=p99_s,
    )


def _primaries_of(volume: VolumeSample) -> list[ReplicaSample]:
    """Return the primaries. The nodes do not answer at the same instant, so a switch can show two.

    Of those, one that is in sync with its peer has answered before the switch.
    """
    found = [each for each in volume["replicas"] if each["is_primary"]]
    return [each for each in found if each["state"] != State.IN_SYNC] or found[:1]


def _state_of(volume: VolumeSample) -> str:
    primaries = _primaries_of(volume)
    states = {each["state"] for each in volume["replicas"]}
    if len(primaries) > 1 or State.SPLIT_BRAIN in states:
        return State.SPLIT_BRAIN.value
    if primaries:
        return primaries[0]["state"]
    if _may_be_served_unseen(volume):
        return State.UNKNOWN.value
    return State.STOPPED.value if states == {State.STOPPED} else State.NO_PRIMARY.value


def _may_be_served_unseen(volume: VolumeSample) -> bool:
    if _primaries_of(volume):
        return False
    has_silent_worker = any(each["state"] == State.UNKNOWN for each in volume["replicas"])
    return has_silent_worker or bool(volume["unanswered"])


def _growths(before: VolumeSample | None, after: VolumeSample) -> list[_Growth] | None:
    """Return the growth on each node that has one, or None if the primary's is not known."""
    if before is None or _may_be_served_unseen(after):
        return None
    earlier = {each["node"]: each["counters"] for each in before["replicas"]}
    growths = []
    for replica in after["replicas"]:
        growth = _growth(earlier.get(replica["node"]), replica["counters"])
        if growth is not None:
            growths.append(growth)
        elif replica["is_primary"]:
            return None
    return growths


def _growth(old: CountersSample | None, new: CountersSample | None) -> _Growth | None:
    """Return None if a sample is missing, or if the counters have restarted between the two."""
    if old is None or new is None or old["worker_pid"] != new["worker_pid"]:
        return None
    growth = _Growth(
        interval_s=new["clock_s"] - old["clock_s"],
        requests=new["requests"] - old["requests"],
        bytes_read=new["bytes_read"] - old["bytes_read"],
        bytes_written=new["bytes_written"] - old["bytes_written"],
        bounds_s=new["bounds_s"],
        counts=[now - then for now, then in zip(new["counts"], old["counts"], strict=False)],
        sum_s=new["sum_s"] - old["sum_s"],
    )
    amounts = (growth.requests, growth.bytes_read, growth.bytes_written, growth.sum_s)
    has_gone_back = min(*amounts, *growth.counts) < 0
    return None if has_gone_back or growth.interval_s <= 0 else growth


def _latency(growths: list[_Growth]) -> tuple[float | None, float | None]:
    """Return the mean and the 99th percentile of the requests that have ended."""
    used = [each for each in growths if any(each.counts)]
    if not used:
        return None, None
    bounds_s = used[0].bounds_s
    # A node of another release may have other buckets, which cannot be added.
    used = [each for each in used if each.bounds_s == bounds_s]
    buckets = zip_longest(*(each.counts for each in used), fillvalue=0)
    counts = [sum(bucket) for bucket in buckets]
    return sum(each.sum_s for each in used) / sum(counts), quantile(0.99, bounds_s, counts)
