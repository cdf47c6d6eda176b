"""The copies that the wastebaskets have of one volume, and which of them is the newest.

Copies are ranked by their lineages, never by a clock or by their place. One copy *covers* another
if it is certain to have every acknowledged write of the other. Of two copies, neither may cover the
other: they have diverged, or too little is known of one.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from repl.cluster.catalogue.model.entries import NodeState, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.model.wastebasket import (
    DiscardCause,
    Kept,
    Worth,
    is_purged,
    succession,
)
from repl.cluster.catalogue.recovery import survivors
from repl.messages.errors import Refused, UsageError


@dataclass(frozen=True, slots=True)
class History:
    """What the metadata of a kept replica says about its data."""

    node_id: int
    #: The ids of its generations, newest first.
    generations: tuple[int, ...]
    #: Those of which it has every acknowledged write. A power loss or a disk error shortens this.
    whole: tuple[int, ...]
    #: A replica that has one of these generations whole has every write of this one.
    sufficient: tuple[int, ...]
    #: The node ids of the replicas that were in sync in its newest generation.
    members: tuple[int, ...]
    snapshots: tuple[int, ...] = ()
    #: The restore of a lost volume changes it, and begins an unrelated lineage.
    volume_id: int = 0
    #: Those of its snapshots that are not verified yet.
    doubted_snapshots: tuple[int, ...] = ()
    #: The snapshots that were deleted on purpose. Release 0.5 does not tell them.
    deleted_snapshots: tuple[int, ...] | None = None
    #: It has blocks that are listed as damaged, or as different for an unknown reason.
    has_damage: bool = False


@dataclass(frozen=True, slots=True)
class KeptFacts:
    """One kept replica, as its node has just read it."""

    kept: Kept
    #: None without usable metadata.
    history: History | None = None
    #: Its file is missing, although its directory has the mark of a disk.
    is_erased: bool = False
    has_undo_versions: bool = False
    has_unreadable_snapshots: bool = False


@dataclass(frozen=True, slots=True)
class Inventory:
    """A node's answer to the question what it has of the volumes with one name."""

    kept: tuple[KeptFacts, ...] = ()
    #: The ids of the replicas that it runs, or has not moved into its wastebasket yet.
    held: tuple[int, ...] = ()


#: By node. None if the node has not answered. A node that is absent cannot be asked, because it is
#: down or runs release 0.4, so its last report counts.
Inventories = Mapping[str, Inventory | None]


class Obstacle(enum.Enum):
    """Why a copy cannot be used now."""

    NODE_DOWN = "that node is down"
    NODE_SILENT = "that node does not answer"
    NOT_PUT_AWAY = "it is not in the wastebasket yet"
    UNMOUNTED = "its disk may not be mounted"


@dataclass(frozen=True, slots=True)
class KeptCopy:
    """A replica that a wastebasket has, or that may still arrive in one."""

    node: str
    kept: Kept
    history: History | None = field(default=None, compare=False)
    #: Why it cannot be used now, whatever it holds.
    obstacle: Obstacle | None = None
    #: Its file is gone from a disk that is mounted.
    is_lost: bool = False
    has_undo_versions: bool = False
    #: It may have snapshots, and their ids are not known.
    has_unknown_snapshots: bool = False
    #: Its node listed damage at the deletion. A stopped replica forgets that of its snapshots.
    was_damaged: bool = False

    @property
    def is_ready(self) -> bool:
        """Whether an undelete can use it now."""
        return self.kept.worth.is_usable and self.obstacle is None

    @property
    def snapshots(self) -> frozenset[int]:
        return frozenset(self.history.snapshots if self.history else ())

    @property
    def verified_snapshots(self) -> frozenset[int]:
        return self.snapshots.difference(self.history.doubted_snapshots if self.history else ())

    @property
    def has_damage(self) -> bool:
        return self.was_damaged or (self.history is not None and self.history.has_damage)


def with_name(view: ClusterView, inventories: Inventories, name: str) -> list[KeptCopy]:
    """Return the kept replicas of all volumes that had this name."""
    found = []
    for node in view.keepers():
        inventory = inventories.get(node)
        if inventory is not None:
            found += [_answered(view, node, each) for each in inventory.kept]
            continue
        obstacle = _why_silent(view, inventories, node)
        for kept, report in zip(view.kept_on(node), view.reports[node].wastebasket, strict=True):
            unmounted = Obstacle.UNMOUNTED if kept.worth is Worth.MISSING else None
            copy = KeptCopy(
                node,
                kept,
                obstacle=obstacle or unmounted,
                has_undo_versions=bool(report.undo_versions),
                has_unknown_snapshots=bool(report.snapshots),
            )
            found.append(copy)
    named = (each for each in found if each.kept.name == name)
    return [replace(each, was_damaged=_was_damaged(view, each)) for each in named]


def _was_damaged(view: ClusterView, copy: KeptCopy) -> bool:
    volume = view.catalogue.volumes.get(copy.kept.entry_id)
    if volume is None or volume.deletion is None or copy.kept.cause is not DiscardCause.DELETED:
        return False
    return copy.node in volume.deletion.damaged_on


def _answered(view: ClusterView, node: str, facts: KeptFacts) -> KeptCopy:
    kept = facts.kept
    copy = KeptCopy(
        node,
        kept,
        facts.history,
        has_undo_versions=facts.has_undo_versions,
        has_unknown_snapshots=facts.has_unreadable_snapshots,
    )
    if kept.worth is not Worth.MISSING:
        return copy
    # The answer shows that a mark is there now, and the report that it is the disk's own.
    is_lost = facts.is_erased and survivors.is_kept_gone(view, node, kept)
    return replace(copy, obstacle=Obstacle.UNMOUNTED, is_lost=is_lost)


def outstanding(
    view: ClusterView, inventories: Inventories, volume: VolumeEntry, known: Sequence[KeptCopy]
) -> list[KeptCopy]:
    """Return a volume's former replicas that are not among the `known` ones, but may exist."""
    former = [(each.replica, DiscardCause.RETIRED) for each in volume.retired]
    if volume.is_deleted:
        former += [(each, DiscardCause.DELETED) for each in volume.placed]
    known_ids = {each.kept.id for each in known}
    found = []
    for replica, cause in former:
        is_removed = view.state_of(replica.node) is NodeState.REMOVED
        if replica.id in known_ids or (is_removed and not view.is_up(replica.node)):
            continue
        if obstacle := _why_outstanding(view, inventories, volume.name, replica):
            kept = Kept(
                replica.id,
                volume.id,
                volume.name,
                cause,
                Worth.UNKNOWN,
                replica.backing,
                volume.size_bytes,
            )
            report = view.last_report_of(volume.name, replica)
            usage = report.space.usage if report else None
            copy = KeptCopy(
                replica.node,
                kept,
                obstacle=obstacle,
                has_undo_versions=bool(usage and usage.undo_bytes),
                has_unknown_snapshots=bool(usage and usage.snapshots_bytes),
            )
            found.append(copy)
    return found


def _why_silent(view: ClusterView, inventories: Inventories, node: str) -> Obstacle | None:
    if inventories.get(node) is not None:
        return None
    if not view.is_up(node):
        return Obstacle.NODE_DOWN
    return Obstacle.NODE_SILENT if node in inventories else None


def _why_outstanding(
    view: ClusterView, inventories: Inventories, name: str, replica: PlacedReplica
) -> Obstacle | None:
    """Return why a replica may exist although no wastebasket lists it. None if it is gone."""
    node = replica.node
    if obstacle := _why_silent(view, inventories, node):
        return obstacle
    inventory = inventories.get(node)
    is_held = replica.id in inventory.held if inventory else view.report_of(name, replica)
    if is_held:
        return Obstacle.NOT_PUT_AWAY
    disk = view.disk_at(node, replica.folder)
    return Obstacle.UNMOUNTED if disk is not None and disk.trouble is not None else None


def covers(one: KeptCopy, other: KeptCopy) -> bool:
    """Return whether `one` is certain to have every acknowledged write that `other` has."""
    if one.kept.id == other.kept.id or other.kept.worth is Worth.INCOMPLETE:
        return True
    mine = one.history
    theirs = other.history
    if mine is None or theirs is None:
        return one.kept.worth is Worth.CURRENT or _has_succeeded(one.kept, other.kept)
    if _includes(mine, theirs):
        return True
    if mine.volume_id != theirs.volume_id:
        return False
    if theirs.generations[0] in mine.generations or mine.generations[0] in theirs.generations:
        return False
    # They have diverged, or the generation that they share has been pruned.
    is_given_up = other.kept.cause is DiscardCause.RETIRED and one.kept.worth is Worth.CURRENT
    return is_given_up or _has_succeeded(one.kept, other.kept)


def _includes(mine: History, theirs: History) -> bool:
    """Return whether the lineages show that one copy has every acknowledged write of another."""
    if mine.volume_id != theirs.volume_id:
        return False
    if not set(theirs.sufficient).isdisjoint(mine.whole):
        return True
    return mine.generations[0] == theirs.generations[0] and len(mine.whole) >= len(theirs.whole)


def _has_succeeded(one: Kept, other: Kept) -> bool:
    """Return whether `one` was a replica to the end, of a volume that had retired `other`.

    Only a serving primary retires a replica, and every later replica has that primary's data.
    """
    is_same_volume = one.entry_id == other.entry_id
    is_later = one.cause is DiscardCause.DELETED and other.cause is DiscardCause.RETIRED
    return is_same_volume and is_later and one.counter >= other.counter


def passed_over(chosen: KeptCopy, copies: Iterable[KeptCopy]) -> list[KeptCopy]:
    """Return the copies that have, or may have, writes that the chosen one lacks."""
    return [each for each in copies if not covers(chosen, each)]


def ranked(copies: Sequence[KeptCopy]) -> list[KeptCopy]:
    """Sort the copies, with the one that passes over the fewest others first."""

    def rank(copy: KeptCopy) -> tuple[int, bool, bool, int, bool, int, str]:
        return (
            len(passed_over(copy, copies)),
            copy.kept.worth is not Worth.CURRENT,
            copy.has_damage,
            -len(copy.verified_snapshots),
            not copy.has_undo_versions,
            -copy.kept.counter,
            copy.node,
        )

    return sorted(copies, key=rank)


def is_current(chosen: KeptCopy, copies: Sequence[KeptCopy], volume: VolumeEntry | None) -> bool:
    """Return whether a copy has every write that was acknowledged before the deletion.

    If no primary could tell that at the deletion, the lineages of all the last replicas can.
    """
    if chosen.kept.worth is Worth.CURRENT:
        return True
    mine = chosen.history
    if chosen.kept.worth is not Worth.UNKNOWN or mine is None or mine.whole != mine.generations:
        return False
    if volume is None or not volume.is_deleted or passed_over(chosen, copies):
        return False
    histories = {each.kept.id: each.history for each in copies if each.history is not None}
    is_each_known = all(each.id in histories for each in volume.placed)
    # A member whose replica is lost may have continued alone.
    has_each_member = set(mine.members) <= {each.node_id for each in histories.values()}
    return is_each_known and has_each_member


def to_spare(chosen: KeptCopy, copies: Iterable[KeptCopy]) -> list[KeptCopy]:
    """Return the copies that must outlast an undelete, because the chosen one lacks their data."""
    others = (each for each in copies if each.kept.id != chosen.kept.id)
    return [each for each in others if _may_have_more(each, chosen)]


def _may_have_more(one: KeptCopy, chosen: KeptCopy) -> bool:
    """Return whether `one` may have a write, a good block, a snapshot or an undo version more."""
    if one.has_undo_versions or not covers(chosen, one):
        return True
    if one.kept.worth is Worth.INCOMPLETE:
        return False
    if chosen.has_damage or one.has_unknown_snapshots:
        return True
    if one.history is None or chosen.history is None:
        return one.kept.cause is DiscardCause.RETIRED or bool(one.snapshots)
    # A copy also counts as covered if the volume has gone on without some of its writes.
    return not _includes(chosen.history, one.history) or _has_more_snapshots(one, chosen)


def _has_more_snapshots(one: KeptCopy, other: KeptCopy) -> bool:
    """Return whether `other` lacks a snapshot of `one` that was not deleted, or a verified copy."""
    lacking = one.snapshots - other.snapshots
    lacking |= one.verified_snapshots - other.verified_snapshots
    deleted = other.history.deleted_snapshots if other.history else None
    if deleted is not None:
        return bool(lacking.difference(deleted))
    is_as_new = one.kept.cause is DiscardCause.DELETED and covers(one, other)
    return is_as_new and bool(lacking)


def with_id(view: ClusterView, name: str, copy_id: int) -> tuple[str, Kept] | None:
    """Return the kept replica that has this id of its own, and its node."""
    for node, kept in view.kept():
        if kept.id == copy_id and kept.name == name:
            return node, kept
    return None


def ids_on(view: ClusterView, entry_id: int, node: str) -> list[int]:
    """Return the ids of a volume's former replicas on a node, also those not put away yet."""
    ids = [each.id for at, each in view.kept() if (at, each.entry_id) == (node, entry_id)]
    if (volume := view.catalogue.volumes.get(entry_id)) is not None:
        former = (each.replica for each in volume.retired)
        replicas = volume.named_replicas if volume.is_deleted else former
        ids += [each.id for each in replicas if each.node == node]
    return list(dict.fromkeys(ids))


def nodes_with_other_copies(view: ClusterView, kept: Kept) -> list[str]:
    """Return the nodes that keep another copy of the same volume, each of them once."""
    others = {
        node for node, each in view.kept() if each.entry_id == kept.entry_id and each.id != kept.id
    }
    return sorted(others)


def before_undelete(view: ClusterView, volume: VolumeEntry) -> list[tuple[str, Kept]]:
    """Return the copies from before a volume's undelete, which its purge does not erase."""
    return [
        (node, kept)
        for node, kept in view.kept()
        if any(each.id == volume.id for each in succession(kept, view.catalogue)[1:])
        and not is_purged(kept, view.catalogue)
    ]


def require_erasable(
    view: ClusterView, node: str, kept: Kept, former_on: str, *, is_purge: bool
) -> None:
    """Refuse a `delete` that names one kept replica, unless exactly that one can be erased."""
    name = kept.name
    what = f"Nothing of {name} was erased."
    command = f"replctl delete {name} --purge --id {kept.id:016x}"
    if former_on not in ("", node):
        raise UsageError(what, f"that copy is on {node}, not on {former_on}", command)
    if not (is_purge or former_on):
        why = f"that id names a copy that is in the wastebasket of {node} already"
        raise UsageError(what, why, f"to erase it for good:  {command}")
    if not view.is_up(node):
        raise Refused(what, f"{node} is down", "repeat it when that is up", code="NODE_UNREACHABLE")
    beside = [each for at, each in view.kept() if at == node and each.entry_id == kept.entry_id]
    if len(beside) > 1 and view.older_than_0_5([node]):
        why = f"{node} runs release 0.4, which would erase all its {len(beside)} copies of {name}"
        raise Refused(what, why, f"upgrade {node}, then repeat the command", code="PEER_TOO_OLD")
