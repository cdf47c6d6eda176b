"""The snapshot index: the snapshots that one node holds, and the deltas and bookmarks behind them.

Each snapshot has a delta, which holds the blocks in which it may differ from its base. A base is
another delta, or the backing for the one **live** delta. Each bookmark likewise has a change map
against its base. So both form trees, in which a snapshot that was fetched from the peer starts a
branch. The field names are the stored format (docs/internals/snapshot-format.md).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, replace
from typing import Final

#: The most snapshots that an operator and the schedule can have. A rollback may add a few more.
SNAPSHOTS_MAX: Final = 512
ROLLBACK_SPARES: Final = 16
#: The most bookmarks of snapshots that are gone.
OLD_BOOKMARKS_MAX = 64
#: The most ids of deleted snapshots that are remembered for a peer that is away.
DELETED_MAX: Final = 2048
NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:+-]{0,63}")

#: Why a snapshot was taken. The schedule uses the names of its periods.
OPERATOR: Final = "operator"
ROLLBACK: Final = "rollback"
#: It lasts only while a backup reads it.
BACKUP: Final = "backup"
#: It equals the backup that its name tells.
RESTORED: Final = "restored"
#: A common base for fetching, and a resync target's last whole image. Neither has a name.
ANCHOR: Final = "anchor"
IMAGE: Final = "image"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The volume at one instant. Two nodes that hold the same id hold the same bytes."""

    id: int
    #: Higher than that of each snapshot that was known when this one was taken. From release 0.6
    #: on, it is also at least the clock's seconds, so it ranks above the unknown earlier ones too.
    order: int
    name: str
    kind: str
    #: For display and for the schedule. Of two snapshots with one name, the later keeps it.
    made_at_s: int
    size_bytes: int

    @property
    def rank(self) -> tuple[int, int]:
        """A key that sorts the oldest first, in the same way on both nodes."""
        return self.order, self.id


@dataclass(frozen=True, slots=True)
class DeltaLink:
    """One delta's place in the tree."""

    number: int
    #: The number of the delta that has the other blocks; 0 for the backing.
    base: int
    #: 0 once the snapshot is gone. The delta then stays for those that it is the base of.
    snapshot_id: int
    size_bytes: int
    #: A length of its log that has been durable.
    length: int = 0


@dataclass(frozen=True, slots=True)
class Bookmark:
    """An instant from which changes are tracked. It outlives its snapshot."""

    snapshot: Snapshot
    #: The id of the bookmark that its change map leads to. It is 0 for the newest, whose map is in
    #: the metadata file.
    base: int


@dataclass(frozen=True, slots=True)
class SnapshotIndex:
    """An immutable snapshot index. Each transition returns a new one."""

    #: Grows with each index that is stored.
    serial: int = 0
    #: Oldest first.
    snapshots: tuple[Snapshot, ...] = ()
    links: tuple[DeltaLink, ...] = ()
    bookmarks: tuple[Bookmark, ...] = ()
    #: The ids of the snapshots that are to be compared with the peer's, or replaced by them.
    doubted: tuple[int, ...] = ()
    #: The ids of the snapshots that were deleted on purpose, oldest first.
    deleted: tuple[int, ...] = ()
    #: The serials of the indexes that have added the last two cuts, the newer first.
    cut_serials: tuple[int, ...] = (0, 0)
    #: The ids of the doubted snapshots that were held while no block of the replica was trusted.
    suspect: tuple[int, ...] = ()

    def find(self, snapshot_id: int) -> Snapshot | None:
        return next((each for each in self.snapshots if each.id == snapshot_id), None)

    @property
    def live(self) -> DeltaLink | None:
        """The delta that takes a block before it changes in the backing."""
        return next((link for link in self.links if not link.base), None)

    @property
    def is_fleeting(self) -> bool:
        """Whether all snapshots are backups'. Then no save is synced, and a start drops them."""
        return all(each.kind == BACKUP for each in self.snapshots)

    @property
    def newest_bookmark(self) -> Bookmark | None:
        return next((each for each in self.bookmarks if not each.base), None)

    def chain(self, snapshot_id: int) -> list[int]:
        """Return the deltas in which a snapshot's blocks are looked up, its own first."""
        bases = {link.number: link.base for link in self.links}
        own = next((link.number for link in self.links if link.snapshot_id == snapshot_id), 0)
        return _path(bases, own if snapshot_id else 0)

    def children(self, number: int) -> list[DeltaLink]:
        """Return the deltas whose base is this one."""
        return [link for link in self.links if link.base == number]

    def deltas_between(self, one_id: int, other_id: int) -> set[int]:
        """Return the deltas with each block in which two snapshots differ. 0 is the backing."""
        return set(self.chain(one_id)) ^ set(self.chain(other_id))

    def bookmarks_between(self, one_id: int, other_id: int) -> set[int] | None:
        """Return the same for change maps, or None if an id has no bookmark."""
        bases = {each.snapshot.id: each.base for each in self.bookmarks}
        if one_id not in bases or other_id not in bases:
            return None
        return set(_path(bases, one_id)) ^ set(_path(bases, other_id))

    def merges(self) -> list[tuple[int, int]]:
        """Return (base, child) for each delta that is kept only for its one child."""
        counts = Counter(link.base for link in self.links)
        idle = {each.number for each in self.links if not each.snapshot_id}
        return [(k.base, k.number) for k in self.links if k.base in idle and counts[k.base] == 1]

    def spare_bookmark(self, exempt_ids: Iterable[int]) -> Bookmark | None:
        """Return a bookmark that is no longer worth keeping, or None."""
        held = {*exempt_ids, *(each.id for each in self.snapshots)}
        gone = [each for each in self.bookmarks if each.base and each.snapshot.id not in held]
        if len(gone) > OLD_BOOKMARKS_MAX:
            # The next backup needs the bookmark of the last, however many others have passed.
            gone.sort(key=lambda each: each.snapshot.rank)
            bases = [each for each in gone if each.snapshot.kind in (BACKUP, RESTORED)]
            kept = bases[::-1][: OLD_BOOKMARKS_MAX // 2]
            return next(each for each in gone if each not in kept)
        return next((each for each in gone if not each.snapshot.name), None)

    # Transitions.

    def with_cut(self, snapshot: Snapshot, number: int) -> SnapshotIndex:
        """Add a snapshot that equals the backing. Its delta becomes the live one."""
        links = [link if link.base else replace(link, base=number) for link in self.links]
        links.append(DeltaLink(number, 0, snapshot.id, snapshot.size_bytes))
        marks = list(self.bookmarks)
        if snapshot.kind != IMAGE:
            marks = [each if each.base else replace(each, base=snapshot.id) for each in marks]
            marks.append(Bookmark(snapshot, 0))
        serials = (self.serial + 1, self.cut_serials[0])
        added = self._with(snapshot)
        return replace(added, links=tuple(links), bookmarks=tuple(marks), cut_serials=serials)

    def without_last_cut(self) -> SnapshotIndex:
        """Undo `with_cut`, except for its delta. Nothing may have changed since."""
        assert self.cut_serials[0] == self.serial and self.live is not None
        gone = self.live.snapshot_id
        marks = (replace(each, base=0) if each.base == gone else each for each in self.bookmarks)
        kept = tuple(each for each in marks if each.snapshot.id != gone)
        return replace(self.without({gone}), bookmarks=kept, cut_serials=self.cut_serials[1:] * 2)

    def with_fetched(self, snapshot: Snapshot, number: int, base_id: int) -> SnapshotIndex:
        """Add or replace a snapshot whose delta has all its differences from snapshot `base_id`."""
        link = DeltaLink(number, self.chain(base_id)[0], snapshot.id, snapshot.size_bytes)
        rest = self.without({snapshot.id})
        marks = rest.bookmarks
        if all(each.snapshot.id != snapshot.id for each in marks):
            marks = (*marks, Bookmark(snapshot, base_id))
        return replace(rest._with(snapshot), links=(*rest.links, link), bookmarks=marks)

    def _with(self, snapshot: Snapshot) -> SnapshotIndex:
        assert self.find(snapshot.id) is None
        snapshots = sorted((*self.snapshots, snapshot), key=lambda each: each.rank)
        return replace(self, snapshots=tuple(snapshots))

    def without(self, ids: Container[int]) -> SnapshotIndex:
        """Remove snapshots, and each delta that no other snapshot needs."""
        links = [replace(k, snapshot_id=0) if k.snapshot_id in ids else k for k in self.links]
        bases = {link.number: link.base for link in links}
        needed: set[int] = set()
        for link in links:
            number = link.number if link.snapshot_id else 0
            while number and number not in needed:
                needed.add(number)
                number = bases[number]
        return replace(
            self,
            snapshots=tuple(each for each in self.snapshots if each.id not in ids),
            links=tuple(link for link in links if link.number in needed),
            doubted=tuple(each for each in self.doubted if each not in ids),
            suspect=tuple(each for each in self.suspect if each not in ids),
        )

    def readers_of(self, number: int) -> set[int]:
        """Return the ids of the snapshots that depend on a delta."""
        return {each.id for each in self.snapshots if number in self.chain(each.id)}

    def merged(self, base: int, child: int) -> SnapshotIndex:
        """Remove a delta whose blocks its only child has taken over."""
        assert (base, child) in self.merges()
        above = next(link.base for link in self.links if link.number == base)
        links = (replace(k, base=above) if k.number == child else k for k in self.links)
        return replace(self, links=tuple(link for link in links if link.number != base))

    def without_bookmark(self, gone: Bookmark) -> SnapshotIndex:
        """Remove a bookmark whose change map was added to those of its children."""
        marks = (
            replace(each, base=gone.base) if each.base == gone.snapshot.id else each
            for each in self.bookmarks
            if each != gone
        )
        return replace(self, bookmarks=tuple(marks))

    def renamed(self, snapshot_id: int, name: str) -> SnapshotIndex:
        def rename(each: Snapshot) -> Snapshot:
            return replace(each, name=name) if each.id == snapshot_id else each

        marks = tuple(replace(each, snapshot=rename(each.snapshot)) for each in self.bookmarks)
        return replace(self, snapshots=tuple(map(rename, self.snapshots)), bookmarks=marks)

    def with_doubted(self, ids: Iterable[int], trusted: Iterable[int] = ()) -> SnapshotIndex:
        held = {each.id for each in self.snapshots}
        doubted = set(self.doubted).difference(trusted).union(ids)
        suspect = tuple(each for each in self.suspect if each in doubted)
        return replace(self, doubted=tuple(sorted(doubted & held)), suspect=suspect)

    def with_all_suspect(self) -> SnapshotIndex:
        held = tuple(sorted(each.id for each in self.snapshots))
        return replace(self, doubted=held, suspect=held)


def _path(bases: dict[int, int], first: int) -> list[int]:
    path = []
    while first:
        path.append(first)
        first = bases[first]
    return path
