"""Which of a line's backups a changed schedule deletes sooner than the earlier ones would have.

A rule counts backups, so each future backup pushes an older one out. This module works out when,
if the schedule misses no period. All times are seconds from now.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from repl.backup.history import lines
from repl.backup.store.manifest import Manifest
from repl.backup.taking.schedule import is_of_period
from repl.backup.upkeep import retention
from repl.config.retention import HORIZON_S, Keep, KeepHistory, Uptime
from repl.messages.expiry import ExpiryStatus

#: The shortest period by which a rule counts.
_HOUR_S: Final = 3600


@dataclass(frozen=True)
class _Future:
    """The backups that a schedule will make. With `every_s` 0, it makes none."""

    now_s: int
    every_s: int
    newest_at_s: int

    def backup_in_s(self, number: int) -> float:
        """Return when it makes a backup. The next one has the number 0."""
        if not self.every_s:
            return math.inf
        has_period = is_of_period(self.newest_at_s, self.now_s, self.every_s)
        return max((number + has_period) * self.every_s - self.now_s % self.every_s, 0)

    @cached_property
    def hourly_s(self) -> list[int]:
        """When it makes the first backup of each hour, up to the horizon."""
        found = []
        in_s = self.backup_in_s(0)
        while in_s <= HORIZON_S:
            found.append(int(in_s))
            next_hour_s = in_s + _HOUR_S - (self.now_s + in_s) % _HOUR_S
            in_s = next_hour_s + -(self.now_s + next_hour_s) % self.every_s
        return found


def sooner(
    backups: Sequence[Manifest],
    history: KeepHistory,
    damaged: Container[str],
    uptime: Uptime,
    now_s: int,
) -> list[ExpiryStatus]:
    """Return the backups that an earlier schedule would have kept for longer, soonest first.

    `backups` are of one line, newest first. `history` has been advanced on the boot of `uptime`.
    """
    if not backups:
        return []
    newest_at_s = backups[0].made_at_s
    future = _Future(now_s, history.every_s, newest_at_s)
    present = _lifetimes(backups, history.keep, damaged, future)
    #: By id: when it is deleted, and the position of the last earlier rule that it misses.
    fates: dict[str, tuple[float, int]] = {}
    for at, rule in enumerate(history.earlier):
        future = _Future(now_s, rule.every_s or history.every_s, newest_at_s)
        day_s = retention.rest_of_day_s(rule, uptime)
        for backup_id, lifetime_s in _lifetimes(backups, rule.keep, damaged, future).items():
            in_s = present[backup_id]
            # One that the earlier rule deletes within its day is lost only to a rule that is
            # quicker than that rule's next backup. The status then shows it as waiting.
            is_lost = lifetime_s > day_s or in_s <= future.backup_in_s(0)
            if is_lost and in_s < lifetime_s and in_s <= HORIZON_S:
                fates[backup_id] = max(in_s, day_s), at
    groups = defaultdict(list)
    for backup_id, fate in sorted(fates.items()):
        groups[fate].append(backup_id)
    return [
        retention.group_of(ids, int(in_s), history.earlier[at], history)
        for (in_s, at), ids in sorted(groups.items())
    ]


def _lifetimes(
    backups: Sequence[Manifest], keep: Keep, damaged: Container[str], future: _Future
) -> dict[str, float]:
    """Return by id for how long `retention.unwanted` does not name a backup."""
    found = {each.id: 0 if keep else math.inf for each in backups}
    whole = [each for each in backups if each.id not in damaged]
    extra = retention.extra_ids(whole, future.every_s)
    views = (backups, whole, [each for each in whole if each.id not in extra])
    kept: list[tuple[Manifest, float]] = []
    for view in views:
        last = max(keep.get("last", 0), 1)
        kept += [(each, future.backup_in_s(last - at - 1)) for at, each in enumerate(view[:last])]
        furthest = sorted(view, key=lambda each: each.position, reverse=True)[:1]
        kept += [(each, future.backup_in_s(0)) for each in furthest]
        for period in keep.keys() & lines.PERIODS.keys():
            kept += _kept_by_period(view, lines.PERIODS[period], keep[period], future)
    for backup, lifetime_s in kept:
        found[backup.id] = max(found[backup.id], lifetime_s)
    return found


def _kept_by_period(
    backups: Sequence[Manifest], form: str, count: int, future: _Future
) -> list[tuple[Manifest, float]]:
    """Return the backups that a rule such as `daily` keeps now, and for how long it does."""
    newest: dict[str, Manifest] = {}
    for each in backups:
        newest.setdefault(time.strftime(form, time.gmtime(each.made_at_s)), each)
    begins_s: dict[str, int] = {}
    for in_s in future.hourly_s:
        begins_s.setdefault(time.strftime(form, time.gmtime(future.now_s + in_s)), in_s)
    further_s = [in_s for period, in_s in begins_s.items() if period not in newest]
    kept = []
    for at, (period, backup) in enumerate(list(newest.items())[:count]):
        pushed_out_s = further_s[count - at - 1] if count - at <= len(further_s) else math.inf
        kept.append((backup, min(pushed_out_s, begins_s.get(period, math.inf))))
    return kept
