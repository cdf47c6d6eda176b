"""Which snapshots a volume's schedule takes and deletes. These functions have no side effects."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any

from repl.config.snapshots import PERIODS, Schedule


def names_at(schedule: Schedule, now_s: float) -> dict[str, str]:
    """Return, for each period of the schedule, the name of the snapshot that is due now."""
    moment = time.gmtime(now_s)
    return {period: f"{period}-{time.strftime(PERIODS[period], moment)}" for period, _ in schedule}


def surplus(schedule: Schedule, snapshots: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of those, oldest first, that the schedule has taken and no longer keeps."""
    names: list[str] = []
    for period, count in schedule:
        names += [each["name"] for each in snapshots if each["kind"] == period][:-count]
    return names
