"""The pure rules by which retention treats the backups of one instant as one.

1. A set counts as one backup of its first volume, and as none of the other volumes.
2. A set that is incomplete, or has a damaged backup, takes the place of no other backup.
3. A set is deleted whole, and only if a sound set has a newer backup of each of its lines.
4. A set stays while one of its manifests is neither read nor known to be gone. It may be complete.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from repl.backup.store.manifest import Manifest


class Sets:
    """Readable backups, grouped. A backup of one volume is treated as a set of its own.

    gone: the ids of the other members that the store is known to lack.
    """

    def __init__(
        self, backups: Sequence[Manifest], damaged: Collection[str], gone: Collection[str]
    ) -> None:
        self._known = {*gone, *(each.id for each in backups)}
        self._present: dict[str, list[Manifest]] = {}
        for each in backups:
            self._present.setdefault(each.set_id or each.id, []).append(each)
        names = {each.line: each.volume for each in backups}
        #: What the rules are applied to: the first backup of each set, newest first.
        self.firsts = [_first(self._present[it], names) for it in sorted(self._present)[::-1]]
        #: The ids of those among them that take the place of no other.
        self.uncounted = {
            set_id for set_id, present in self._present.items() if not _is_sound(present, damaged)
        }
        self._sound = [
            {member.line: member.id for member in each.members}
            for each in self.firsts
            if each.members and each.id not in self.uncounted
        ]

    def firsts_of(self, line: str) -> list[Manifest]:
        return [each for each in self.firsts if each.line == line]

    def members_of(self, set_ids: Iterable[str]) -> set[str]:
        """Return the ids of the backups that the store has of these sets."""
        return {each.id for set_id in set_ids for each in self._present[set_id]}

    def volumes_of_others(self, set_ids: Iterable[str]) -> dict[str, str]:
        """Return by id the volume of each backup of these sets that is not the first."""
        members = (each for set_id in set_ids for each in self._present[set_id])
        return {each.id: each.volume for each in members if not each.is_first}

    def deletable(self, expired: Iterable[str]) -> set[str]:
        """Return the backups to delete, given the ids of the `firsts` that no rule keeps."""
        return self.members_of(it for it in expired if self._is_known(it) and self._is_replaced(it))

    def _is_known(self, set_id: str) -> bool:
        return all(each.id in self._known for each in self._present[set_id][0].members)

    def _is_replaced(self, set_id: str) -> bool:
        members = self._present[set_id][0].members
        if not members:
            return True
        return any(all(ids.get(it.line, "") > it.id for it in members) for ids in self._sound)


def _is_sound(present: list[Manifest], damaged: Collection[str]) -> bool:
    ids = {each.id for each in present}
    return ids.isdisjoint(damaged) and all(each.id in ids for each in present[0].members)


def _first(present: list[Manifest], names: dict[str, str]) -> Manifest:
    """Return a set's first backup, or a stand-in if it is missing. `names` are by line."""
    for each in present:
        if each.is_first:
            return each
    first = present[0].members[0]
    volume = names.get(first.line, first.volume)
    return replace(present[0], id=first.id, volume=volume, line=first.line, position=[])
