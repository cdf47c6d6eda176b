"""The value of a volume's key `snapshots`: how many snapshots of each period are kept."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from repl.config.schema import KeyPosition, Kind, did_you_mean, expect

#: Each period, and how its snapshot's name tells the time in UTC.
PERIODS: Final = {
    "minutely": "%Y%m%d-%H%M",
    "hourly": "%Y%m%d-%H00",
    "daily": "%Y%m%d",
    "weekly": "%G-W%V",
    "monthly": "%Y%m",
}
#: This leaves room for an operator's snapshots.
KEPT_MAX: Final = 400

#: (period, count), without the periods whose count is 0.
Schedule = tuple[tuple[str, int], ...]


def _schedule(value: Any, place: KeyPosition) -> Schedule:
    expect(value, dict, "a table such as { hourly = 24, daily = 7 }")
    counts = {}
    for period, count in value.items():
        if period not in PERIODS:
            hint = did_you_mean(period, PERIODS) or f"; the periods are {', '.join(PERIODS)}"
            place.report(f"{period!r} is not a period{hint}")
        elif type(count) is not int or count < 0:
            place.report(f"{period} must be a whole number, such as 7")
        elif count:
            counts[period] = count
    if sum(counts.values()) > KEPT_MAX:
        raise ValueError(f"keeps {sum(counts.values())} snapshots, and the limit is {KEPT_MAX}")
    return tuple((period, counts[period]) for period in PERIODS if period in counts)


SCHEDULE: Final = Kind("a table such as `{ hourly = 24, daily = 7 }`", _schedule, placeholder=())


def surplus(schedule: Schedule, snapshots: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of those, oldest first, that the schedule has taken and no longer keeps."""
    names: list[str] = []
    for period, count in schedule:
        names += [each["name"] for each in snapshots if each["kind"] == period][:-count]
    return names


def default_limit_bytes(size_bytes: int) -> int:
    """Return the space that the snapshots of a volume may take without `snapshot_size`."""
    return max(4 << 30, 2 * size_bytes)
