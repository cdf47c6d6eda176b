"""Which snapshots a volume's schedule takes."""

from __future__ import annotations

from repl.config.snapshots import Schedule, name_at


def names_at(schedule: Schedule, now_s: float) -> dict[str, str]:
    """Return, for each period of the schedule, the name of the snapshot that is due now."""
    return {period: name_at(period, now_s) for period, _ in schedule}
