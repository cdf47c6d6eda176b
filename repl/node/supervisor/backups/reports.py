"""What the two nodes tell each other about a volume's backups, and the status that follows.

A report has ages and no readings of a clock, so the nodes' clocks may differ or jump. `conform`
reads the annotations at run time, so this module must not use `from __future__ import annotations`.
"""

from typing import Final, TypedDict

from repl.api.schema import BackupRunStatus, BackupStatus, ProblemStatus
from repl.vocabulary.units import describe_duration

#: A backup is overdue when the last one is older than this many periods, and than a minute.
OVERDUE_PERIODS: Final = 2
OVERDUE_S_MIN: Final = 60


class Findings(TypedDict):
    """What either node has last learned. The younger findings replace the older on both."""

    #: Random. It tells new findings from those that the peer only repeats.
    token: str
    #: The tokens of the findings that these were derived from, newest first.
    replaces: list[str]
    found_ago_s: float
    #: The name of the schedule's store, or "" without a schedule.
    store: str
    #: The last good backup, or "" if none is known.
    id: str
    made_at_s: int
    #: That backup's age. Without one, how long the schedule has been in force.
    age_s: float
    failure: ProblemStatus | None


class Report(TypedDict):
    #: The node's schedule; "" and 0 without one.
    store: str
    every_s: int
    #: Whether it works on a scheduled backup or its prune.
    is_busy: bool
    running: BackupRunStatus | None
    findings: Findings | None


SILENCE: Final[Report] = {
    "store": "",
    "every_s": 0,
    "is_busy": False,
    "running": None,
    "findings": None,
}


def aged(findings: Findings, passed_s: float) -> Findings:
    return findings | {
        "found_ago_s": findings["found_ago_s"] + passed_s,
        "age_s": findings["age_s"] + passed_s,
    }


def is_news(theirs: Findings, ours: Findings) -> bool:
    """Return whether the peer's findings replace this node's, which lack a token at first."""
    if theirs["store"] != ours["store"] or theirs["token"] in ("", ours["token"]):
        return False
    # An age lacks the time that its report was under way, so descent counts first.
    if theirs["token"] in ours["replaces"]:
        return False
    if ours["token"] in theirs["replaces"]:
        return True
    return not ours["token"] or theirs["found_ago_s"] < ours["found_ago_s"]


def status_of(volume: str, ours: Report, theirs: Report, findings: Findings) -> BackupStatus | None:
    """Return `backup` of the volume's status; None if there is nothing to tell."""
    every_s = ours["every_s"] or theirs["every_s"]
    runs = filter(None, (ours["running"], theirs["running"]))
    running = min(runs, key=lambda run: run["node"], default=None)
    if not (every_s or running or findings["id"]):
        return None
    overdue: ProblemStatus | None = None
    limit_s = max(OVERDUE_PERIODS * every_s, OVERDUE_S_MIN)
    if every_s and findings["age_s"] > limit_s:
        step = (
            f"see what keeps it from running:  replctl backup create {volume} {findings['store']}"
        )
        overdue = {
            "code": "BACKUP_OVERDUE",
            "why": f"it has had no backup for more than {describe_duration(limit_s)}",
            "next": "wait for the backup that is running" if running else step,
        }
    has_one = bool(findings["id"])
    return {
        "store": findings["store"] or None,
        "every_s": every_s or None,
        "last_id": findings["id"] or None,
        "last_made_at_s": findings["made_at_s"] if has_one else None,
        "last_age_s": int(findings["age_s"]) if has_one else None,
        "running": running,
        "failure": findings["failure"],
        "overdue": overdue,
    }
