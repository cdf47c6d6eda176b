"""The rules that tell backups apart by descent: the latest, what is kept, and what a standby takes.

Within a line, the ids give the order. Between lines, neither an id nor a time decides.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import Final

from repl.backup.store.manifest import Manifest, SetMember
from repl.backup.store.store import BACKUPS, Entry, Store

#: The `strftime` format that is the same throughout each period.
PERIODS: Final = {
    "hourly": "%Y%m%d%H",
    "daily": "%Y%m%d",
    "weekly": "%G%V",
    "monthly": "%Y%m",
    "yearly": "%Y",
}


def by_line(backups: Iterable[Manifest]) -> list[list[Manifest]]:
    """Return the backups of each line, newest first. The line with the newest comes first."""
    found = defaultdict(list)
    for each in sorted(backups, key=lambda each: each.id, reverse=True):
        found[each.volume, each.line].append(each)
    return list(found.values())


def missing_set_members(store: Store, backup: Manifest) -> list[SetMember]:
    """Return the backups of its set that the store lacks. The set is complete without any."""
    return [each for each in backup.others if store.is_gone(f"{BACKUPS}/{each.id}")]


def head_of(store: Store, line: Iterable[Manifest]) -> Manifest | None:
    """Return the backup that stands for a line, whose backups come newest first.

    That is the newest which is in no incomplete set. If all are, it is the newest of them, so that
    the line still competes with others.
    """
    newest = None
    for each in line:
        if not missing_set_members(store, each):
            return each
        newest = newest or each
    return newest


def heads_of(store: Store, backups: Iterable[Manifest]) -> list[Manifest]:
    """Return the head of each line, newest first."""
    return _heads(store, by_line(backups))


def _heads(store: Store, lines: Iterable[Iterable[Manifest]]) -> list[Manifest]:
    found = filter(None, (head_of(store, each) for each in lines))
    heads = sorted(found, key=lambda each: each.id, reverse=True)
    return _without_copied(store, heads)


def _without_copied(store: Store, heads: list[Manifest]) -> list[Manifest]:
    """Return the heads, of which none succeeds the backup of another volume that ran after it.

    A volume that was restored from such a backup is only a copy, and has not taken its place.
    """
    by_id = {each.id: each for each in heads}
    result = []
    for head in heads:
        older = (by_id[each] for each in head.succeeds if each in by_id)
        foreign = (each for each in older if each.volume_id != head.volume_id)
        void = {each.id for each in foreign if _was_renamed_since(store, each, head)}
        result.append(replace(head, succeeds=[it for it in head.succeeds if it not in void]))
    return result


def _was_renamed_since(store: Store, older: Manifest, backup: Manifest) -> bool:
    """Return whether the volume of `older` was renamed after another volume's backup."""
    # The lines before and after the restore of a lost volume have different ids, and equal marks.
    renames = renames_of(store, older) - renames_of(store, backup)
    return any(renamed_s >= backup.made_at_s for _name, renamed_s in renames)


def renames_of(store: Store, backup: Manifest) -> set[tuple[str, int]]:
    """Return the tag of the new name and the time of each rename of a backup's line."""
    line = store.tag(backup.line)
    marks = (each for each in store.rename_marks() if each.line == line and not each.through)
    return {(each.present, each.renamed_s) for each in marks}


def indexed_heads(store: Store, entries: Iterable[Entry]) -> list[Manifest]:
    """Return the head of each line, newest first. `entries` are in that order."""
    ids = defaultdict(list)
    for each in entries:
        ids[each.line].append(each.id)
    return _heads(store, map(store.manifests_of, ids.values()))


def succeeded(line: str, heads: list[Manifest], passed: list[Manifest]) -> list[str]:
    """Return `succeeds` for a new backup of `line`.

    `heads` has each line's newest backup, and `passed` those whose instants the volume has had.
    """
    ancestors = [*passed, *(each for each in heads if each.line == line)]
    ids = {older for each in ancestors for older in (each.id, *each.succeeds)}
    return [each.id for each in heads if each.line != line and each.id in ids]


def contenders(heads: list[Manifest]) -> list[Manifest]:
    """Return the heads from which no other line has gone on. Two or more compete."""
    ids = {older for each in heads for older in each.succeeds}
    return [each for each in heads if each.id not in ids]


def roots_after(heads: list[Manifest], followed: str, own: str) -> set[str]:
    """Return the roots of the lines that descend from `followed`, other than through `own`."""
    descent = {followed}
    for _ in heads:
        descent |= {
            each.line for each in heads if each.parent_line in descent and each.root_line != own
        }
    return {each.root_line for each in heads if each.line in descent}


def expired(
    backups: Iterable[Manifest], keep: Mapping[str, int], damaged: Container[str] = ()
) -> list[str]:
    """Return the ids that no rule keeps. Each line counts by itself, and its newest backup stays.

    `keep` has a count for "last" and any of `PERIODS`. A period's rule keeps the newest backup in
    each of that many periods, by UTC. Periods without a backup do not count, so no clock is read.
    A damaged backup takes the place of no other.
    """
    unwanted: list[str] = []
    for line in by_line(backups):
        kept = _kept(line, keep) | _kept([each for each in line if each.id not in damaged], keep)
        unwanted += (each.id for each in line if each.id not in kept)
    return sorted(unwanted)


def _kept(line: list[Manifest], keep: Mapping[str, int]) -> set[str]:
    kept = {each.id for each in line[: max(keep.get("last", 0), 1)]}
    # An id is too low if a clock was wrong and a listing incomplete.
    kept.update(each.id for each in sorted(line, key=lambda each: each.position, reverse=True)[:1])
    for period, form in PERIODS.items():
        newest: dict[str, str] = {}
        for each in line:
            newest.setdefault(time.strftime(form, time.gmtime(each.made_at_s)), each.id)
        kept.update(list(newest.values())[: keep.get(period, 0)])
    return kept


def is_later(backup: Manifest, held_id: str, held_position: list[int]) -> bool:
    """Return whether a backup was made after one of its line, which the store may have lost.

    An id sorts after those that the store had at that time. So only the position can tell a backup
    from one that was dated ahead and then deleted.
    """
    return backup.id > held_id or (bool(held_position) and backup.position > held_position)
