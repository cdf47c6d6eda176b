"""Which volumes of a store were running, and under which names."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from repl.backup.history.deletions import DeletionMarks, Successor
from repl.backup.store.manifest import Manifest


@dataclass(frozen=True, slots=True)
class Census:
    """The forks that no other has continued, each as its newest backup."""

    #: By the name under which the volume was running. Two or more compete.
    running: dict[str, list[Manifest]]
    deleted: list[Manifest]


def take_census(heads: list[Manifest], marks: DeletionMarks) -> Census:
    """Tell the running volumes from the deleted ones. `heads` has each fork's newest backup.

    A volume that was undeleted and has no backup yet gets that of its origin, under its own name.
    """
    backed_up = {marks.tag(each.volume_id) for each in heads}
    users = {each.id: marks.users(each, backed_up) for each in heads}
    descendants: defaultdict[str, list[Manifest]] = defaultdict(list)
    for head in heads:
        for older in head.succeeds:
            descendants[older].append(head)

    def replaces(later: Manifest, head: Manifest, user: Successor) -> bool:
        """Another volume is only a copy, unless it had the user's name after the user had."""
        if later.volume_id == head.volume_id:
            return True
        names = {later.volume, *(each.name for each in users[later.id])}
        return user.name in names and later.id > user.after

    running: dict[str, list[Manifest]] = {}
    deleted = []
    for head in sorted(heads, key=lambda each: each.id, reverse=True):
        later = descendants[head.id]
        left = (it for it in users[head.id] if not any(replaces(each, head, it) for each in later))
        for name in sorted({each.name for each in left}):
            running.setdefault(name, []).append(head)
        if not users[head.id] and all(each.volume != head.volume for each in later):
            deleted.append(head)
    return Census(running, sorted(deleted, key=lambda each: (each.volume, each.id)))
