"""Which snapshots a volume's schedule takes."""

from __future__ import annotations

import time

from repl.config.snapshots import PERIODS, Schedule


def names_at(schedule: Schedule, now_s: float) -> dict[str, str]:
    """Return, for each period of the schedule, the name of the snapshot that is due now."""
    moment = time.gmtime(now_s)
    return {period: f"{period}-{time.strftime(PERIODS[period], moment)}" for period, _ in schedule}
