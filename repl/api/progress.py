"""The progress of a resync or a verify as text. The percentage is never negative and never 100.

While the status shows a resync, it is unfinished, whatever its numbers say.
"""

from __future__ import annotations

from repl.api.schema import PeerStatus, ProgressStatus, ResyncStatus, VerifyRunStatus
from repl.vocabulary import units

PERCENT_MAX = 99.9
"""The highest percentage of an unfinished resync, at the printed precision."""


def percent(work: ProgressStatus) -> float:
    """Return the percentage done, rounded down to tenths: 0 <= p <= 99.9."""
    total_bytes = work["done_bytes"] + work["remaining_bytes"]
    return min(work["done_bytes"] * 1000 // max(total_bytes, 1) / 10, PERCENT_MAX)


def describe(peer: PeerStatus, resync: ResyncStatus) -> str:
    """Return percentage, remainder, rate and time left: "62.3 %   6.1 GiB left ..."."""
    if peer["replication_state"] == "paused":
        return _described(resync, resync["stalled"] or "paused")
    return _described(resync, resync["stalled"] and f"stalled: {resync['stalled']}")


def describe_verify(run: VerifyRunStatus) -> str:
    """Return the same for a verify or a repair that is running or stopped."""
    if run["state"] == "stopped":
        return _described(run, ": ".join(filter(None, ("stopped", run["reason"]))))
    return _described(run, run["reason"] and f"waiting: {run['reason']}")


def _described(work: ProgressStatus, halted: str) -> str:
    left = f"{percent(work):4.1f} %   {units.format_size(work['remaining_bytes'])} left"
    if halted:
        return f"{left}   {halted}"
    if work["rate_bytes_per_s"] < 1:
        return f"{left}   no progress at the moment"
    rate = units.format_rate(work["rate_bytes_per_s"])
    if work["rate_limit_bytes_per_s"]:
        rate += f" (limit {units.format_rate(work['rate_limit_bytes_per_s'])})"
    if work["eta_s"] is None:
        return f"{left}   {rate}   time left not known yet"
    return f"{left}   {rate}   about {units.describe_duration(work['eta_s'])} left"
