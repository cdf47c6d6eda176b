"""The value of a volume's key `snapshots`: how many snapshots of each period are kept."""

from __future__ import annotations

import calendar
import math
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from repl.config.retention import GRACE_S, HORIZON_S
from repl.config.schema import KeyPosition, Kind, did_you_mean, expect

#: Each period, and how its snapshot's name tells the time in UTC.
PERIODS: Final = {
    "minutely": "%Y%m%d-%H%M",
    "hourly": "%Y%m%d-%H00",
    "daily": "%Y%m%d",
    "weekly": "%G-W%V",
    "monthly": "%Y%m",
}
#: The periods of a fixed length.
_LENGTHS_S: Final = {"minutely": 60, "hourly": 3600, "daily": 86400, "weekly": 7 * 86400}
#: The first Monday of 1970, at which each of them begins.
_MONDAY_S: Final = 4 * 86400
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


def name_at(period: str, now_s: float) -> str:
    """Return the name of a period's snapshot that is due at this time."""
    return f"{period}-{time.strftime(PERIODS[period], time.gmtime(now_s))}"


def is_weaker(new: Schedule, old: Schedule) -> bool:
    """Return whether `new` can delete a snapshot that `old` keeps. An absent period keeps all."""
    counts = dict(old)
    return any(count < counts.get(period, math.inf) for period, count in new)


def sooner(
    old: Schedule, new: Schedule, snapshots: Sequence[Mapping[str, Any]], now_s: int
) -> dict[str, int]:
    """Return the snapshots that `new` deletes sooner than `old`, each with the time until then.

    One that `old` deletes within a day counts only if `new` does so at once.
    """
    found = {}
    for period, count in new:
        names = [each["name"] for each in snapshots if each["kind"] == period]
        is_due = name_at(period, now_s) not in names
        old_count = dict(old).get(period)
        for newer, name in enumerate(reversed(names)):
            in_s = _until_taken_s(period, count - newer - is_due, now_s)
            old_s = math.inf
            if old_count is not None:
                old_s = _until_taken_s(period, old_count - newer - is_due, now_s)
            if in_s < old_s and in_s <= HORIZON_S and (old_s > GRACE_S or not in_s):
                found[name] = in_s
    return {each["name"]: found[each["name"]] for each in snapshots if each["name"] in found}


def _until_taken_s(period: str, count: int, now_s: int) -> int:
    """Return the time until so many further periods have begun."""
    if count <= 0:
        return 0
    if length_s := _LENGTHS_S.get(period):
        return count * length_s - (now_s - _MONDAY_S) % length_s
    now = time.gmtime(now_s)
    years, month = divmod(now.tm_mon - 1 + count, 12)
    return calendar.timegm((now.tm_year + years, month + 1, 1, 0, 0, 0)) - now_s


def displaced(held: Sequence[Mapping[str, Any]], used_bytes: int, bytes_max: int) -> list[str]:
    """Return the names of those that a node deletes, oldest first, to get within a limit."""
    names = []
    for each in held:
        if used_bytes > bytes_max:
            names.append(each["name"])
        used_bytes -= each["freed_bytes"] or 0
    return names


def limit_bytes(configured_bytes: int | None, size_bytes: int) -> int:
    """Return the space that a volume's snapshots may take, given its `snapshot_size`."""
    return default_limit_bytes(size_bytes) if configured_bytes is None else configured_bytes


def default_limit_bytes(size_bytes: int) -> int:
    """Return the space that the snapshots of a volume may take without `snapshot_size`."""
    return max(4 << 30, 2 * size_bytes)
