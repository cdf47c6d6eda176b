"""What a schedule deletes now, and what waits because an earlier `keep` still keeps it.

`repl.config.retention` has the rule for the history of `keep`. This module keeps that history in
the store, and applies it to the backups of one line.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Final

from repl.backup import lines
from repl.backup.manifest import Manifest
from repl.backup.store import Store
from repl.config.retention import Keep, KeepHistory, Uptime, keep_text, parse_history
from repl.messages.expiry import ExpiryStatus

RETENTION: Final = "retention"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The backups that the present `keep` does not keep, oldest first."""

    #: No earlier rule keeps these either.
    expired: list[str]
    #: The others, each under the last earlier rule that keeps it. The first group goes first.
    waiting: list[ExpiryStatus]


def judge(
    backups: Sequence[Manifest], history: KeepHistory, damaged: Container[str], uptime: Uptime
) -> Verdict:
    """Apply a history that has been advanced on the boot of `uptime`."""
    unwanted = _unwanted(backups, history.keep, damaged)
    waiting: list[ExpiryStatus] = []
    for rule in reversed(history.earlier):
        kept = sorted(unwanted - _unwanted(backups, rule.keep, damaged))
        unwanted.difference_update(kept)
        if kept:
            group: ExpiryStatus = {
                "in_s": max(rule.ends_at_s[uptime.boot] - uptime.now_s, 0),
                "count": len(kept),
                "ids": kept,
                "kept_by": keep_text(rule.keep),
            }
            waiting.insert(0, group)
    return Verdict(sorted(unwanted), waiting)


def _unwanted(backups: Sequence[Manifest], keep: Keep, damaged: Container[str]) -> set[str]:
    return set(lines.expired(backups, keep, damaged)) if keep else set()


def was_applied(backups: Sequence[Manifest], keep: Keep, damaged: Container[str]) -> bool:
    """Return whether a line's backups, newest first, show that `keep` is not new.

    Release 0.4 stored no history. But each of its backups carries the volume's settings, and its
    schedule applied a rule at once.
    """
    has_keep = [_carried_keep(each) == keep for each in backups]
    if not has_keep or not has_keep[0]:
        return False
    return all(has_keep) or not _unwanted(backups, keep, damaged)


def _carried_keep(backup: Manifest) -> dict[str, int]:
    match backup.settings:
        case {"backup": {"keep": dict(keep)}}:
            return {rule: count for rule, count in keep.items() if count}
    return {}


def backups_of_line(store: Store, volume: str, line: str) -> list[Manifest]:
    """Return the readable backups to which a schedule's rules apply, newest first."""
    tag = store.tag(line)
    return list(store.manifests_of(each.id for each in store.index(volume) if each.line == tag))


def key_of(store: Store, volume: str, root_line: str) -> str:
    """Return where a volume's history is. Another volume of that name has another root line."""
    return f"{RETENTION}/{store.tag(volume)}/{store.tag(root_line)}"


def load(store: Store, key: str) -> KeepHistory:
    """Return the stored history. One that is missing or damaged has kept every backup."""
    return parse_history(store.note(key))


def save(store: Store, key: str, history: KeepHistory) -> None:
    store.write_note(key, dataclasses.asdict(history))
