"""The rule by which a weakened schedule waits for a day. Nothing here does I/O or reads a clock.

A rule is a `keep` and a period. `keep` counts backups, so a shorter period weakens it too.

A `KeepHistory` has a schedule's present rule, and the earlier ones whose day has not ended. The
schedule deletes a backup only if none of them keeps it. The store has one history, which each
turn of either node updates. Each node has another, for the changes that no turn has seen.

The day is measured only on clocks that count from a machine's boot, because those cannot be set.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from repl.config.backups import KEEP_RULES, BackupSettings
from repl.system.typed_json import JsonReader

GRACE_S: Final = 86400
#: A preview names the deletions of this much time.
HORIZON_S: Final = 366 * 86400
#: An earlier rule remembers its deadline on the clocks of this many boots.
BOOTS_MAX: Final = 4

#: The counts of `keep`, by rule. Without any, every backup is kept.
Keep = Mapping[str, int]


@dataclass(frozen=True, slots=True)
class Uptime:
    """Two readings of the clock that counts from a machine's boot."""

    #: Names the node and its boot. Readings are comparable only if this is the same.
    boot: str
    #: When the node's settings were read. A day that ended later has not ended for this caller,
    #: because the operator may have put the earlier rule back in time.
    settings_read_s: int
    #: Now, rounded up. A new deadline counts from here.
    now_s: int


@dataclass(frozen=True, slots=True)
class EarlierKeep:
    """A rule that was replaced by a weaker one. The field names are the stored format."""

    keep: dict[str, int]
    #: What was left of its day when a node last looked. The true rest is never longer.
    left_s: int
    #: By `Uptime.boot`: the reading of that clock at which the day has surely ended.
    ends_at_s: dict[str, int]
    #: Its period. 0 if that is not known, or if it keeps every backup.
    every_s: int = 0


@dataclass(frozen=True, slots=True)
class KeepHistory:
    """The field names are the stored format."""

    keep: dict[str, int]
    #: The one whose day ends first comes first.
    earlier: list[EarlierKeep]
    #: The present period. 0 if that is not known, as up to release 0.5.
    every_s: int = 0


#: Stands in for a history that is missing or damaged: every backup was kept until now.
KEPT_EVERYTHING: Final = KeepHistory({}, [])


def parse_history(fields: object) -> KeepHistory:
    """Return the history in a JSON object, or `KEPT_EVERYTHING` if it is not one."""
    try:
        return JsonReader().read(KeepHistory, fields, "history")
    except ValueError:
        return KEPT_EVERYTHING


def is_weaker(new: Keep, old: Keep) -> bool:
    """Return whether `new` can delete a backup that `old` keeps."""
    if not new:
        return False
    if not old:
        return True
    # A count of 1 keeps only the newest backup, which always stays.
    return any(count > max(new.get(rule, 0), 1) for rule, count in old.items())


def adds_backups(new_every_s: int, old_every_s: int) -> bool:
    """Return whether the new period can begin at a time at which the old one does not.

    Periods count from 1970, so only a multiple of the old one never does. 0 is an unknown period.
    """
    return bool(old_every_s) and new_every_s % old_every_s != 0


def _is_weaker_rule(keep: Keep, every_s: int, old_keep: Keep, old_every_s: int) -> bool:
    return is_weaker(keep, old_keep) or (bool(keep) and adds_backups(every_s, old_every_s))


def weakens_by_period(old: BackupSettings | None, new: BackupSettings) -> bool:
    """Return whether the new period is a weakening. Releases up to 0.5 do not wait for that."""
    if old is None or old.store != new.store or not (old.keep and new.keep):
        return False
    return adds_backups(new.every_s, old.every_s)


def weakens(old: BackupSettings | None, new: BackupSettings | None) -> bool:
    """Return whether the new schedule can delete a backup that the old one leaves alone."""
    if new is None:
        return False
    if old is None or old.store != new.store:
        return bool(new.keep)
    return _is_weaker_rule(dict(new.keep), new.every_s, dict(old.keep), old.every_s)


def advanced(
    history: KeepHistory,
    keep: Keep,
    uptime: Uptime,
    also: Iterable[EarlierKeep] = (),
    every_s: int = 0,
) -> KeepHistory:
    """Return the history as of now, when `keep` and `every_s` are the present rule.

    `also` has the earlier rules of another history. A rule that both have gets the longer rest.
    """
    replaced = EarlierKeep(history.keep, GRACE_S, {})
    rules = [
        _counted_down(_with_period(each, history.every_s or every_s), uptime)
        for each in (*history.earlier, *also, replaced)
    ]
    rules.sort(key=lambda each: each.ends_at_s[uptime.boot])
    # A rule that `keep` covers can go: when `keep` is weakened in turn, it gets a later deadline.
    waiting = [
        each
        for each in rules
        if each.left_s and _is_weaker_rule(keep, every_s, each.keep, each.every_s)
    ]
    longest = [
        each
        for at, each in enumerate(waiting)
        if all(
            (later.keep, later.every_s) != (each.keep, each.every_s) for later in waiting[at + 1 :]
        )
    ]
    return KeepHistory(dict(keep), longest, every_s)


def _with_period(rule: EarlierKeep, every_s: int) -> EarlierKeep:
    """Give a rule whose period is not known the first one that was seen after it."""
    return replace(rule, every_s=(rule.every_s or every_s) if rule.keep else 0)


def _counted_down(rule: EarlierKeep, uptime: Uptime) -> EarlierKeep:
    """Take off the time that this boot's clock has seen pass. Other time does not count."""
    at_latest_s = uptime.now_s + rule.left_s
    ends_s = min(rule.ends_at_s.get(uptime.boot, at_latest_s), at_latest_s)
    left_s = min(rule.left_s, max(ends_s - uptime.settings_read_s, 0))
    others = [each for each in rule.ends_at_s.items() if each[0] != uptime.boot]
    ends_at_s = dict([*others, (uptime.boot, ends_s)][-BOOTS_MAX:])
    return replace(rule, left_s=left_s, ends_at_s=ends_at_s)


def keep_text(keep: Keep) -> str:
    """Return a `keep` as it is written in a file, or "" if it keeps every backup."""
    counts = [f"{rule} = {keep[rule]}" for rule in KEEP_RULES if keep.get(rule)]
    return f"{{ {', '.join(counts)} }}" if counts else ""
