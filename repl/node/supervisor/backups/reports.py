"""What the two nodes tell each other about a volume's backups, and the status that follows.

A report has ages and no readings of a clock, so the nodes' clocks may differ or jump. `conform`
reads the annotations at run time, so this module must not use `from __future__ import annotations`.
"""

from typing import Final, TypedDict

from repl.api.problems import problem_status
from repl.api.schema import BackupRunStatus, BackupStatus, ProblemStatus, conform
from repl.messages.expiry import ExpiryStatus
from repl.messages.steps import Advice, Step
from repl.messages.units import describe_duration

#: A backup is overdue when the last one is older than this many periods, and than a minute.
OVERDUE_PERIODS: Final = 2
OVERDUE_S_MIN: Final = 60
#: A report must fit into one notice of the link. These limit what it says of expiring backups.
EXPIRY_GROUPS_MAX: Final = 3
EXPIRY_IDS_MAX: Final = 8
KEEP_CHARACTERS_MAX: Final = 80


class ProofReport(TypedDict):
    """What the schedule's checks have found. `BackupChecked` explains the fields."""

    checked_age_s: float | None
    proven_age_s: float | None
    #: The number of damaged backups, and the ids of the first few.
    damaged: int
    examples: str
    notice: str
    is_waiting: bool


class Observations(TypedDict):
    """What either node has last learned. The younger observations replace the older on both."""

    #: Random. It tells new observations from those that the peer only repeats.
    token: str
    #: The tokens of the observations that these were derived from, newest first.
    replaces: list[str]
    found_ago_s: float
    #: The name of the schedule's store, or "" without a schedule.
    store: str
    #: The last good backup, or "" if none is known.
    id: str
    line: str
    made_at_s: int
    #: That backup's age. Without one, how long the schedule has been in force.
    age_s: float
    failure: ProblemStatus | None
    #: The id of the store in which that was found, and a hash of its address on that node.
    store_id: str
    place: str
    proof: ProofReport | None
    #: It changes when an operator's command has given the schedule a reason to look again.
    wanted: str
    #: The backups that only an earlier `keep` keeps. None if no turn has told, as up to 0.4.
    expiring: list[ExpiryStatus] | None


class BackupReport(TypedDict):
    #: The node's schedule; "" and 0 without one.
    store: str
    every_s: int
    #: Whether it works on a scheduled backup or its prune.
    is_busy: bool
    running: BackupRunStatus | None
    findings: Observations | None
    #: False for 0.3, whose backups and prunes ignore lines.
    knows_lines: bool
    #: It changes with the schedule's `keep`. It is "" without a schedule, and from a release up to
    #: 0.4, which applies a weaker rule at once.
    keep_token: str
    #: False up to release 0.5, which lets a shorter period push backups out at once.
    knows_periods: bool


SILENCE: Final[BackupReport] = {
    "store": "",
    "every_s": 0,
    "is_busy": False,
    "running": None,
    "findings": None,
    "knows_lines": False,
    "keep_token": "",
    "knows_periods": False,
}


def aged(observations: Observations, passed_s: float) -> Observations:
    def older(age_s: float | None) -> float | None:
        return None if age_s is None else age_s + passed_s

    def sooner(group: ExpiryStatus) -> ExpiryStatus:
        return group | {"in_s": max(group["in_s"] - int(passed_s), 0)}

    if proof := observations["proof"]:
        proof = proof | {
            "checked_age_s": older(proof["checked_age_s"]),
            "proven_age_s": older(proof["proven_age_s"]),
        }
    return observations | {
        "found_ago_s": observations["found_ago_s"] + passed_s,
        "age_s": observations["age_s"] + passed_s,
        "proof": proof,
        "expiring": observations["expiring"]
        and [sooner(each) for each in observations["expiring"]],
    }


def fitted(groups: list[ExpiryStatus]) -> list[ExpiryStatus]:
    """Return the groups with fewer ids. The last takes in those for which there is no space."""
    shown = groups[:EXPIRY_GROUPS_MAX]
    if beyond := groups[EXPIRY_GROUPS_MAX:]:
        count = sum(each["count"] for each in (shown[-1], *beyond))
        shown[-1] = shown[-1] | {"count": count}
    ids_max = EXPIRY_IDS_MAX // max(len(shown), 1)
    return [
        each | {"ids": each["ids"][:ids_max], "kept_by": each["kept_by"][:KEEP_CHARACTERS_MAX]}
        for each in shown
    ]


def damage_of(observations: Observations) -> ProblemStatus | None:
    if not (proof := observations["proof"]) or not proof["damaged"]:
        return None
    store, first = observations["store"], proof["examples"].partition(",")[0]
    return problem_status(
        "BACKUP_DAMAGED",
        f"{proof['damaged']} of its backups cannot be restored whole: {proof['examples']}",
        Advice(
            Step(
                "the schedule heals what the volume still has. For the rest, see the damage",
                f"replctl backup check {store}",
            ),
            Step(
                "then delete each",
                f"replctl backup prune {store} --delete {first}",
                loses="that backup",
            ),
        ),
    )


def is_news(theirs: Observations, ours: Observations) -> bool:
    """Return whether the peer's observations replace this node's, which lack a token at first."""
    if theirs["store"] != ours["store"] or theirs["token"] in ("", ours["token"]):
        return False
    # An age lacks the time that its report was under way, so descent counts first.
    if theirs["token"] in ours["replaces"]:
        return False
    if ours["token"] in theirs["replaces"]:
        return True
    return not ours["token"] or theirs["found_ago_s"] < ours["found_ago_s"]


def status_of(
    volume: str, ours: BackupReport, theirs: BackupReport, observations: Observations
) -> BackupStatus | None:
    """Return `backup` of the volume's status; None if there is nothing to tell."""
    every_s = ours["every_s"] or theirs["every_s"]
    runs = filter(None, (ours["running"], theirs["running"]))
    running = min(runs, key=lambda run: run["node"], default=None)
    if not (every_s or running or observations["id"]):
        return None
    overdue: ProblemStatus | None = None
    limit_s = max(OVERDUE_PERIODS * every_s, OVERDUE_S_MIN)
    if every_s and observations["age_s"] > limit_s:
        store = observations["store"]
        step = f"see what keeps it from running:  replctl backup create {volume} {store}"
        overdue = problem_status(
            "BACKUP_OVERDUE",
            f"it has had no backup for more than {describe_duration(limit_s)}",
            "wait for the backup that is running" if running else step,
        )
    has_one, proof = bool(observations["id"]), observations["proof"] or conform(ProofReport, {})
    checked_s, proven_s = proof["checked_age_s"], proof["proven_age_s"]
    return {
        "store": observations["store"] or None,
        "every_s": every_s or None,
        "last_id": observations["id"] or None,
        "last_made_at_s": observations["made_at_s"] if has_one else None,
        "last_age_s": int(observations["age_s"]) if has_one else None,
        "running": running,
        "failure": observations["failure"],
        "overdue": overdue,
        "checked_age_s": None if checked_s is None else int(checked_s),
        "proven_age_s": None if proven_s is None or not has_one else int(proven_s),
        "damaged": damage_of(observations),
        "notice": proof["notice"],
        "expiring": observations["expiring"] or [],
    }
