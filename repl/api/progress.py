"""The progress of a resync or a verify as text. The percentage is never negative and never 100.

While the status shows a resync, it is unfinished, whatever its numbers say.
"""

from __future__ import annotations

from repl.api.status import Peer, Resync, Verify
from repl.vocabulary import units

PERCENT_MAX = 99.9
"""The highest percentage of an unfinished resync, at the printed precision."""


def percent(resync: Resync) -> float:
    """Return the percentage done, rounded down to tenths: 0 <= p <= 99.9."""
    total_bytes = resync.done_bytes + resync.remaining_bytes
    if total_bytes <= 0:
        return 0.0
    tenths = resync.done_bytes * 1000 // total_bytes
    return min(max(tenths / 10, 0.0), PERCENT_MAX)


def describe(peer: Peer, resync: Resync) -> str:
    """Return percentage, remainder, rate and time left: "62.3 %   6.1 GiB left ..."."""
    if peer.replication_state == "paused":
        return _described(resync, resync.stalled or "paused")
    return _described(resync, resync.stalled and f"stalled: {resync.stalled}")


def describe_verify(verify: Verify) -> str:
    """Return the same for a verify or a repair; "" unless one is running or stopped."""
    if (progress := verify.progress) is None:
        return ""
    if verify.state == "stopped":
        return _described(progress, ": ".join(filter(None, ("stopped", progress.stalled))))
    return _described(progress, progress.stalled and f"waiting: {progress.stalled}")


def _described(resync: Resync, halted: str) -> str:
    left = f"{percent(resync):4.1f} %   {units.format_size(resync.remaining_bytes)} left"
    if halted:
        return f"{left}   {halted}"
    if resync.rate_bytes_per_s < 1:
        return f"{left}   no progress at the moment"
    rate = units.format_rate(resync.rate_bytes_per_s)
    if resync.rate_limit_bytes_per_s:
        rate += f" (limit {units.format_rate(resync.rate_limit_bytes_per_s)})"
    if resync.eta_s is None:
        return f"{left}   {rate}   time left not known yet"
    return f"{left}   {rate}   about {units.describe_duration(resync.eta_s)} left"
