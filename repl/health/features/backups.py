"""Backups, and the standbys that follow them."""

from __future__ import annotations

import time
from typing import Final

from repl.api.schema import ProblemStatus, VolumeStatus
from repl.api.status import is_restoring
from repl.health.finding import DEGRADED, Finding, Findings, from_problem
from repl.health.remarks import ago
from repl.messages import units
from repl.messages.expiry import describe_expiry

#: The clocks of two sites may differ by this much.
_SKEW_S = 300


def _backups(volume: VolumeStatus) -> Findings:
    if problem := _problem(volume):
        yield from_problem(DEGRADED, "backup", problem)
    if (standby := volume.get("standby")) and (problem := standby.get("problem")):
        yield from_problem(DEGRADED, "standby", problem)
    elif standby and volume["export"]["primary"] is None:
        what = "the standby is not updated without a primary"
        yield Finding(DEGRADED, "standby", what, f"replctl promote {volume['name']}")


RULES: Final = (_backups,)


def _problem(volume: VolumeStatus) -> ProblemStatus | None:
    """Return why the scheduled backup has failed, or else that it is overdue or damaged."""
    if not (found := volume.get("backup")):
        return None
    return found["failure"] or found["overdue"] or found.get("damaged")


def line(volume: VolumeStatus) -> str:
    """Return the last backup's age, the schedule, and the progress of a running backup."""
    if (found := volume.get("backup")) is None:
        return ""
    age_s = found["last_age_s"]
    parts = ["none is known" if age_s is None else f"{units.describe_duration(age_s)} old"]
    if found["every_s"]:
        parts.append(f"every {units.describe_duration(found['every_s'])} to {found['store']}")
    if (proven_s := found.get("proven_age_s")) is not None:
        parts.append(f"verified within {units.describe_duration(max(proven_s, 1))}")
    elif found["every_s"] and age_s is not None and "proven_age_s" in found:
        parts.append("not verified")
    if (line := volume.get("line")) and line["parent"]:
        parts.append(f"fork {line['id']}, begun from {line['parent']}")
    if run := found["running"]:
        done, total = units.format_size(run["done_bytes"]), units.format_size(run["total_bytes"])
        amount = f", {done} of {total}" if run["total_bytes"] else ""
        parts.append(f"running on {run['node']}{amount}")
    if problem := _problem(volume):
        state = "failed" if found["failure"] else "overdue" if found["overdue"] else "damaged"
        parts.append(f"{state}  [{problem['code']}]")
    return "; ".join(parts)


def notice_line(volume: VolumeStatus) -> str:
    """Return what else the last check of the backups has to tell; "" for nothing."""
    return found.get("notice", "") if (found := volume.get("backup")) else ""


def expiry_line(volume: VolumeStatus) -> str:
    """Return which backups a weaker `keep` will delete, and when; "" for none."""
    found = volume.get("backup")
    groups = found.get("expiring", []) if found else []
    return " ".join(describe_expiry(each, time.time()) for each in groups)


def standby_line(volume: VolumeStatus) -> str:
    """Return what a standby follows, and how old its data is; "" for an ordinary volume."""
    if not (found := volume.get("standby")):
        if (former := volume.get("unmarked")) and volume["role"] == "primary":
            return (
                f"activated, but that is not recorded in {former['store']} yet, so the old site "
                f"would not learn of it:  replctl backup mark {volume['name']}"
            )
        return ""
    age = f"its backup was taken {ago(found['made_at_s'])}"
    if found["made_at_s"] > time.time() + _SKEW_S:
        age = "its backup is dated in the future, so its age is not known"
    work = "; a newer one is being applied" if is_restoring(volume) else ""
    return f"read-only, follows {found['source']} in {found['store']}; {age}{work}"
