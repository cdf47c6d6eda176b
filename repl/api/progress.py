"""The progress of a resync or a verify as text. The percentage is never negative and never 100.

While the status shows a resync, it is unfinished, whatever its numbers say.
"""

from __future__ import annotations

from repl.api.schema import (
    CopyStatus,
    PeerStatus,
    ProgressStatus,
    ResyncStatus,
    VerifyRunStatus,
)
from repl.messages import units

PERCENT_MAX = 99.9
"""The highest percentage of an unfinished resync, at the printed precision."""

_BOTTLENECKS = {
    "clients": "clients",
    "rate-limit": "the rate limit",
    "source-disk": "the source's disk",
    "link-or-target": "the link or the target's disk",
}


def percent(work: ProgressStatus) -> float:
    """Return the percentage done, rounded down to tenths: 0 <= p <= 99.9."""
    total_bytes = work["done_bytes"] + work["remaining_bytes"]
    return min(work["done_bytes"] * 1000 // max(total_bytes, 1) / 10, PERCENT_MAX)


def of_resync(peer: PeerStatus, resync: ResyncStatus) -> list[str]:
    """Return the remainder, then the rate and the time left, or why it makes no progress."""
    if peer["replication_state"] == "paused":
        return _parts(resync, resync["stalled"] or "paused")
    if resync["stalled"]:
        return _parts(resync, f"stalled: {resync['stalled']}")
    return of_copy(resync)


def of_copy(copy: CopyStatus) -> list[str]:
    """Return the same for a rebuild or a move."""
    if copy["limited_by"] == "other-resync":
        return _parts(copy, "waiting: the resync of another volume goes first")
    return _parts(copy, "")


def bottleneck(copy: CopyStatus, *, is_planned: bool = False) -> list[str]:
    """Return what limits the rate, if that is known. No setting speeds up a planned move."""
    if (words := _BOTTLENECKS.get(copy["limited_by"])) is None:
        return []
    if copy["limited_by"] == "clients" and not is_planned:
        words += f" (resync_priority = {copy['priority']})"
    return [f"limited by {words}"]


def of_verify(run: VerifyRunStatus) -> list[str]:
    """Return the same for a verify or a repair that is running or stopped."""
    if run["state"] == "stopped":
        return _parts(run, ": ".join(filter(None, ("stopped", run["reason"]))))
    return _parts(run, run["reason"] and f"waiting: {run['reason']}")


def run_name(run: VerifyRunStatus) -> str:
    """Return "verify", "heal", "self-check" or "repair"."""
    if run["kind"] != "verify":
        return run["kind"]
    return "self-check" if run["alone_on"] else "heal" if run["heals"] else "verify"


def resume_command(volume: str, run: VerifyRunStatus) -> str:
    """Return the command that continues a stopped verify in the same manner."""
    manner = " --alone" if run["alone_on"] else " --heal" if run["heals"] else ""
    return f"replctl verify {volume} --resume{manner}"


def line(work: ProgressStatus, parts: list[str]) -> str:
    """Return the percentage and `parts` for a terminal: "62.3 %   6.1 GiB left ..."."""
    return "   ".join([f"{percent(work):4.1f} %", *parts])


def _parts(work: ProgressStatus, halted: str) -> list[str]:
    left = f"{units.format_size(work['remaining_bytes'])} left"
    if halted or work["rate_bytes_per_s"] < 1:
        return [left, halted or "no progress at the moment"]
    rate = units.format_rate(work["rate_bytes_per_s"])
    if work["rate_limit_bytes_per_s"]:
        rate += f" (limit {units.format_rate(work['rate_limit_bytes_per_s'])})"
    if work["eta_s"] is None:
        return [left, rate, "time left not known yet"]
    return [left, rate, f"about {units.describe_duration(work['eta_s'])} left"]
