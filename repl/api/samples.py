"""What `replctl top` reads: the counters and the state of each replica, at one moment.

Like `repl.api.schema`, this module must not use `from __future__ import annotations`.
"""

import enum
from typing import Annotated, TypedDict

from repl.api import copies, progress
from repl.api.schema import CopyStatus, ProblemStatus, VolumeStatus, Word
from repl.api.status import has_diverged, is_in_charge, is_stopped, is_worker_silent


class State(enum.StrEnum):
    """The state of a volume in one word."""

    IN_SYNC = "in-sync"
    RESYNCING = "resyncing"
    DEGRADED = "degraded"
    #: It has no peer in its configuration.
    UNREPLICATED = "unreplicated"
    FROZEN = "frozen"
    SPLIT_BRAIN = "split-brain"
    NO_PRIMARY = "no-primary"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


class CountersSample(TypedDict):
    """The requests of one node's clients. The counters restart at zero with the worker."""

    worker_pid: Annotated[int, "The process id of the worker that has counted."]
    clock_s: Annotated[float, "When they were read, in seconds since that node's boot."]
    requests: Annotated[int, "Requests of all kinds."]
    bytes_read: Annotated[int, "Bytes that clients asked to read."]
    bytes_written: Annotated[int, "Bytes that clients sent to be written."]
    bounds_s: Annotated[list[float], "The upper bounds of the buckets of latency."]
    counts: Annotated[list[int], "The reads, writes and flushes in each bucket, and beyond them."]
    sum_s: Annotated[float, "The sum of their durations."]


class ResyncSample(TypedDict):
    """A resync, a rebuild or a move."""

    to: Annotated[Word, "The node that receives the data."]
    percent: Annotated[float, "The share that is done, from 0 to 99.9."]
    eta_s: Annotated[float | None, "The estimated time left; null if it cannot be estimated."]
    is_paused: Annotated[bool, "True while an operator has paused it."]


class ReplicaSample(TypedDict):
    """A volume as one node sees it."""

    node: Annotated[Word, "The node."]
    is_primary: Annotated[bool, "True while the node serves the volume, or is a standby's primary."]
    state: Annotated[
        Word,
        "`in-sync`, `resyncing`, `degraded`, `unreplicated`, `frozen`, `split-brain` or `stopped`. "
        "`unknown` while its worker does not respond.",
    ]
    resync: Annotated[ResyncSample | None, "The copy in progress."]
    counters: Annotated[CountersSample | None, "Null unless the volume is open."]


class VolumeSample(TypedDict):
    """A volume on all its nodes."""

    name: Annotated[Word, "The volume's name."]
    id: Annotated[str, "Its id in the catalogue; for a volume of the files, its nodes' names."]
    replicas: Annotated[list[ReplicaSample], "One for each of its nodes that has answered."]
    unanswered: Annotated[list[str], "Its other nodes, if they have not answered."]


class ClusterSample(TypedDict):
    """The result of `GET /v1/activity`."""

    node: Annotated[Word, "The node that answers."]
    volumes: Annotated[list[VolumeSample], "The volumes, by name."]
    problems: Annotated[list[ProblemStatus], "One for each `node` that has not answered."]


def of_status(volume: VolumeStatus, node: str) -> ReplicaSample:
    """Return the sample in the status of a volume on `node`."""
    resync = _resync_of(volume, node)
    return {
        "node": node,
        "is_primary": is_in_charge(volume) or _is_frozen(volume),
        "state": _state_of(volume, is_resyncing=resync is not None).value,
        "resync": resync,
        "counters": _counters_of(volume),
    }


def _is_frozen(volume: VolumeStatus) -> bool:
    return volume["role"] == "primary" and bool(volume.get("alone"))


def _state_of(volume: VolumeStatus, *, is_resyncing: bool) -> State:
    if is_stopped(volume):
        return State.STOPPED
    if is_worker_silent(volume):
        return State.UNKNOWN
    if has_diverged(volume):
        return State.SPLIT_BRAIN
    if _is_frozen(volume):
        return State.FROZEN
    if is_resyncing:
        return State.RESYNCING
    if not volume["peers"]:
        return State.UNREPLICATED
    is_complete = (copies.count_in_sync(volume) or 0) >= copies.wanted(volume)
    return State.IN_SYNC if is_complete else State.DEGRADED


def _resync_of(volume: VolumeStatus, node: str) -> ResyncSample | None:
    for peer in copies.links(volume):
        if peer["resync"] is not None:
            is_paused = peer["replication_state"] == "paused"
            is_target = peer["replication_state"] == "sync-target" or (
                is_paused and volume["disk_state"] != "up-to-date"
            )
            return _resync(node if is_target else peer["name"], peer["resync"], is_paused)
    move = volume.get("move")
    if move and move["progress"]:
        throttle = volume.get("resync_order")
        return _resync(move["to"], move["progress"], bool(throttle and throttle["paused"]))
    return None


def _resync(to: str, copy: CopyStatus, is_paused: bool) -> ResyncSample:
    eta_s = None if is_paused else copy["eta_s"]
    return {"to": to, "percent": progress.percent(copy), "eta_s": eta_s, "is_paused": is_paused}


def _counters_of(volume: VolumeStatus) -> CountersSample | None:
    nbd = volume.get("nbd")
    latency = volume.get("latency")
    # The status of a silent or restarting worker still has the counters that it last reported.
    if not (nbd and latency and volume["worker_pid"]) or volume["problem"] is not None:
        return None
    histograms = (latency["read"], latency["write"], latency["flush"])
    buckets = zip(*(each["counts"] for each in histograms), strict=False)
    return {
        "worker_pid": volume["worker_pid"],
        "clock_s": latency["clock_s"],
        "requests": nbd["requests"],
        "bytes_read": nbd["bytes_read"],
        "bytes_written": nbd["bytes_written"],
        "bounds_s": latency["bounds_s"],
        "counts": [sum(bucket) for bucket in buckets],
        "sum_s": sum(each["sum_s"] for each in histograms),
    }
