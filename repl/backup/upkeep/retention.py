"""What a schedule deletes now, and what waits because an earlier rule still keeps it.

`repl.config.retention` has the rule for the history of `keep`. This module keeps that history in
the store, and applies it to the backups of one line.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from repl.backup.history import lines, proof
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import BACKUPS, Store
from repl.backup.upkeep.check import check_some
from repl.backup.upkeep.sets import Sets
from repl.config.retention import (
    EarlierKeep,
    Keep,
    KeepHistory,
    Uptime,
    adds_backups,
    keep_text,
    parse_history,
)
from repl.messages.expiry import ExpiryStatus

RETENTION: Final = "retention"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The backups that the present `keep` does not keep, oldest first."""

    #: No earlier rule keeps these either.
    expired: list[str]
    #: The others, each under the last earlier rule that keeps it. The first group goes first.
    waiting: list[ExpiryStatus]


def judge(sets: Sets, line: str, history: KeepHistory, uptime: Uptime) -> Verdict:
    """Apply to a line a history that has been advanced on the boot of `uptime`."""
    backups = sets.firsts_of(line)

    def deletable(keep: Keep, every_s: int) -> set[str]:
        return sets.deletable(unwanted(backups, keep, every_s, sets.uncounted))

    expired = deletable(history.keep, history.every_s)
    waiting: list[ExpiryStatus] = []
    for rule in reversed(history.earlier):
        kept = sorted(expired - deletable(rule.keep, rule.every_s))
        expired.difference_update(kept)
        if kept:
            waiting.insert(0, group_of(kept, rest_of_day_s(rule, uptime), rule, history))
    return Verdict(sorted(expired), waiting)


def rest_of_day_s(rule: EarlierKeep, uptime: Uptime) -> int:
    return max(rule.ends_at_s[uptime.boot] - uptime.now_s, 0)


def group_of(ids: list[str], in_s: int, rule: EarlierKeep, history: KeepHistory) -> ExpiryStatus:
    """Return the status of backups that `rule` keeps, and the history's present rule does not."""
    group: ExpiryStatus = {
        "in_s": in_s,
        "count": len(ids),
        "ids": ids,
        "kept_by": keep_text(rule.keep),
    }
    if adds_backups(history.every_s, rule.every_s):
        group["every_s"] = rule.every_s
    return group


def unwanted(
    backups: Sequence[Manifest], keep: Keep, every_s: int, damaged: Container[str]
) -> set[str]:
    """Return the ids of a line's backups that a schedule with this rule does not keep.

    Like a damaged backup, one that only another period has added takes the place of no other. So
    the rule keeps what it would have kept if the period had never changed.
    """
    if not keep:
        return set()
    found = set(lines.expired(backups, keep, damaged))
    whole = [each for each in backups if each.id not in damaged]
    if extra := extra_ids(whole, every_s):
        regular = {each.id for each in whole} - extra
        uncounted = {each.id for each in backups} - regular
        found.intersection_update(lines.expired(backups, keep, uncounted))
    return found


def extra_ids(backups: Sequence[Manifest], every_s: int) -> set[str]:
    """Return the scheduled backups that a schedule with this period would not have made."""
    if not every_s:
        return set()
    extra = set()
    periods = set()
    for each in sorted(backups, key=lambda each: each.id):
        period = each.made_at_s // every_s
        if period in periods and adds_backups(each.every_s, every_s):
            extra.add(each.id)
        periods.add(period)
    return extra


def was_applied(backups: Sequence[Manifest], keep: Keep, damaged: Container[str]) -> bool:
    """Return whether a line's backups, newest first, show that `keep` is not new.

    Release 0.4 stored no history. But each of its backups carries the volume's settings, and its
    schedule applied a rule at once.
    """
    has_keep = [_carried_keep(each) == keep for each in backups]
    if not has_keep or not has_keep[0]:
        return False
    return all(has_keep) or not unwanted(backups, keep, 0, damaged)


def _carried_keep(backup: Manifest) -> dict[str, int]:
    match backup.settings:
        case {"backup": {"keep": dict(keep)}}:
            return {rule: count for rule, count in keep.items() if count}
    return {}


def backups_of_line(store: Store, volume: str, line: str) -> list[Manifest]:
    """Return the readable backups to which a schedule's rules apply, newest first."""
    tag = store.tag(line)
    return list(store.manifests_of(each.id for each in store.index(volume) if each.line == tag))


def with_whole_sets(store: Store, backups: Sequence[Manifest]) -> list[Manifest]:
    """Add the readable backups of the lines that share a set with these.

    That also finds a set whose first backup was never published, or is deleted already.
    """
    found = {each.id: each for each in backups}
    named = {other.id for each in backups for other in each.others}
    others = list(store.manifests_of(sorted(named - found.keys())))
    found |= {each.id: each for each in others}
    for volume, line in sorted({(each.volume, each.line) for each in others}):
        ids = {each.id for each in store.index(volume) if each.line == store.tag(line)}
        found |= {each.id: each for each in store.manifests_of(sorted(ids - found.keys()))}
    return list(found.values())


def gone_set_members(store: Store, backups: Sequence[Manifest]) -> set[str]:
    """Return the ids that the sets of these backups name, and that the store surely lacks."""
    named = {other.id for each in backups for other in each.others}
    unread = named - {each.id for each in backups}
    return {each for each in sorted(unread) if store.is_gone(f"{BACKUPS}/{each}")}


def damaged_ids(
    store: Store, backups: Sequence[Manifest], proofs: Mapping[str, proof.BackupProof], now_s: int
) -> set[str]:
    """Return the ids of the backups that are known to be damaged. `proofs` has the current ones.

    A stored proof may lack what a check has marked, as that of a volume without a schedule does.
    """
    damaged = {backup_id for each in proofs.values() for backup_id in each.damaged}
    others = [each for each in backups if each.volume not in proofs]
    for volume in sorted({each.volume for each in others}):
        damaged.update(proof.load(store, volume, now_s).damaged)
    if others and store.damaged():
        damaged.update(check_some(store, [each.id for each in others], (), ()).damaged_backups)
    return damaged


def sets_around(
    store: Store, backups: Sequence[Manifest], proofs: Mapping[str, proof.BackupProof], now_s: int
) -> Sets:
    """Return a line's backups with their sets. `proofs` is as in `damaged_ids`."""
    found = with_whole_sets(store, backups)
    return Sets(found, damaged_ids(store, found, proofs, now_s), gone_set_members(store, found))


def sets_by_proofs(store: Store, backups: Sequence[Manifest], now_s: int) -> Sets:
    """Do as `sets_around`, but trust the stored proofs. That is quick, and changes no mark."""
    found = with_whole_sets(store, backups)
    proofs = {name: proof.load(store, name, now_s) for name in {each.volume for each in found}}
    return Sets(found, damaged_ids(store, found, proofs, now_s), gone_set_members(store, found))


def key_of(store: Store, volume: str, root_line: str) -> str:
    """Return where a volume's history is. Another volume of that name has another root line."""
    return f"{RETENTION}/{store.tag(volume)}/{store.tag(root_line)}"


def load(store: Store, key: str) -> KeepHistory:
    """Return the stored history. One that is missing or damaged has kept every backup."""
    return parse_history(store.note(key))


def save(store: Store, key: str, history: KeepHistory) -> None:
    store.write_note(key, dataclasses.asdict(history))
