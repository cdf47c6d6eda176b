"""The rules for replicas that a node keeps after their volume was deleted or has moved away.

They say what a kept replica is worth, what permits its erasure, and which one yields first.
docs/internals/catalogue.md gives the reasons.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from repl.cluster.catalogue.model import chronology
from repl.cluster.catalogue.model.entries import Catalogue, PlacedReplica, VolumeEntry

#: After a restart nothing expires sooner than this, because the wall clock may be wrong.
RESTART_GRACE_S: Final = 3600.0
#: A node's report lists its kept replicas, and must fit into one value of etcd.
KEPT_MAX: Final = 500


class DiscardCause(enum.Enum):
    """Why a replica is in the wastebasket."""

    DELETED = "deleted"
    RETIRED = "retired"
    #: It is a file among the backings, and no metadata identifies it.
    FOUND = "found"


class Worth(enum.Enum):
    """What a kept replica holds. The best comes first."""

    #: Every write that was acknowledged before the deletion.
    CURRENT = "current"
    OLDER = "older"
    UNKNOWN = "unknown"
    #: It is blank, or a resync to it had not ended.
    INCOMPLETE = "incomplete"
    #: Its backing is absent, as on a disk that is not mounted.
    MISSING = "missing"

    @property
    def is_usable(self) -> bool:
        return self not in (Worth.INCOMPLETE, Worth.MISSING)


@dataclass(frozen=True, slots=True)
class Kept:
    """A replica in a node's wastebasket. The node stores it, and reports it without `settings`."""

    #: The id of the replica.
    id: int
    #: The id of its volume's entry. For a file that no entry names, it is `id`.
    entry_id: int
    name: str
    cause: DiscardCause
    worth: Worth
    backing: str
    size_bytes: int
    is_device: bool = False
    #: The wall-clock time at which the node has put it away.
    since_s: int = 0
    #: The counter of its newest generation.
    counter: int = 0
    filesystem: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)
    pvc: str = ""


@dataclass(frozen=True, slots=True)
class PurgeOrder:
    """An operator has given up the volume with this id."""

    entry_id: int


@dataclass(frozen=True, slots=True)
class HealthProof:
    """What a volume without known damage holds, as its primary has just answered."""

    volume_id: int
    generations: tuple[int, ...]
    #: The ids of its snapshots, and of those that were deleted on purpose.
    snapshots: frozenset[int]
    #: Those that only one replica has. Damage may show only when another one fetches them.
    lone_snapshots: frozenset[int] = frozenset()
    #: It has two replicas in sync.
    is_in_sync: bool = True


#: The only two things that permit the erasure of a replica.
Warrant = PurgeOrder | HealthProof


def worth_of(
    whole_generations: tuple[int, ...] | None, final_generation: int, *, is_retired: bool
) -> Worth:
    """Judge a replica by the generations whose writes it holds. None: it is no whole image."""
    if whole_generations is None:
        return Worth.INCOMPLETE
    if is_retired:
        return Worth.OLDER
    if not final_generation:
        return Worth.UNKNOWN
    return Worth.CURRENT if final_generation in whole_generations else Worth.OLDER


def with_present_name(kept: Kept, catalogue: Catalogue) -> Kept:
    """Return a kept replica as it is shown and asked for. Its files keep the name they had."""
    entry = catalogue.volumes.get(kept.entry_id)
    if entry is None or not entry.former_names:
        return kept
    return replace(kept, name=entry.name)


def is_purged(kept: Kept, catalogue: Catalogue) -> bool:
    """Return whether an operator has ordered the erasure of the replica, or of its volume."""
    entry = catalogue.volumes.get(kept.entry_id)
    if entry is None:
        return False
    is_given_up = any(each.is_given_up and each.replica.id == kept.id for each in entry.retired)
    if not (is_given_up or (entry.deletion is not None and entry.deletion.is_purged)):
        return False
    # Only a file name with the replica's id ties a found file to the volume.
    return kept.cause is not DiscardCause.FOUND or kept.backing.endswith(file_suffix(kept.id))


def is_needless(kept: Kept, catalogue: Catalogue) -> bool:
    """Return whether a kept replica's creation was undone before any client could write."""
    entry = catalogue.volumes.get(kept.entry_id)
    return entry is not None and entry.deletion is not None and entry.deletion.is_undo


def spared_for(kept: Kept, catalogue: Catalogue) -> VolumeEntry | None:
    """Return a volume that was undeleted from another copy, and may lack data of this one."""
    for volume in catalogue.volumes.values():
        if volume.provenance is not None and kept.id in volume.provenance.spared:
            return volume
    return None


def succession(kept: Kept, catalogue: Catalogue) -> list[VolumeEntry]:
    """Return a replica's volume, and each that has undone its deletion or that of such a one."""
    origin = catalogue.volumes.get(kept.entry_id)
    found = []
    pending = [origin] if origin else []
    while pending:
        origin = pending.pop()
        found.append(origin)
        made = (each for each in catalogue.volumes.values() if each.origin == origin.id)
        pending += [each for each in made if chronology.replaces(each, origin)]
    return found


def heirs_of(kept: Kept, catalogue: Catalogue) -> list[VolumeEntry]:
    """Return the live volumes that have undone the deletion by which a replica would expire."""
    if is_purged(kept, catalogue):
        return []
    return [each for each in succession(kept, catalogue)[1:] if not each.is_deleted]


def last_deletion_s(kept: Kept, catalogue: Catalogue) -> int:
    """Return when a replica's volume, or an heir of it, was last deleted; 0 if never."""
    return max(map(chronology.deleted_s, succession(kept, catalogue)), default=0)


def order_for(kept: Kept, catalogue: Catalogue) -> PurgeOrder | None:
    """Return the deletion that lets a replica expire and yield. Without one, that needs a proof."""
    entry = catalogue.volumes.get(kept.entry_id)
    is_deleted = kept.cause is DiscardCause.DELETED or (entry is not None and entry.is_deleted)
    may_expire = is_deleted and kept.cause is not DiscardCause.FOUND
    if is_purged(kept, catalogue) or (may_expire and spared_for(kept, catalogue) is None):
        return PurgeOrder(kept.entry_id)
    return None


def knows_each(catalogue: Catalogue, replica_ids: Iterable[int]) -> bool:
    """Return whether a catalogue names all these replicas, so none is of an undelete it lacks."""
    volumes = (*catalogue.volumes.values(), *catalogue.strays.values())
    return {each.id for volume in volumes for each in volume.named_replicas}.issuperset(replica_ids)


def is_wanted_back(kept: Kept, node: str, catalogue: Catalogue) -> bool:
    """Return whether an undelete is to bring this replica back."""
    revivals = (each.revival for each in catalogue.volumes.values() if not each.is_deleted)
    return any(each and (each.node, each.kept_id) == (node, kept.id) for each in revivals)


def former_files(catalogue: Catalogue, node: str) -> dict[str, tuple[VolumeEntry, PlacedReplica]]:
    """Return, by path, the node's replicas that are deleted or retired."""
    return {
        replica.backing: (entry, replica)
        for entry in catalogue.volumes.values()
        for replica in (*(r.replica for r in entry.retired), *entry.placed * entry.is_deleted)
        if replica.node == node
    }


def time_left_s(age_s: float, keep_s: float) -> float:
    """Return how long a replica of this wall-clock age stays after a restart of the daemon."""
    return min(keep_s, max(keep_s - age_s, RESTART_GRACE_S))


def in_order_of_yielding(spare: Iterable[Kept]) -> list[Kept]:
    """Sort the oldest first, and the current ones last."""
    return sorted(spare, key=lambda each: (each.worth is Worth.CURRENT, each.since_s, each.id))


def file_suffix(replica_id: int) -> str:
    """Return what follows the volume's name in the name of a replica's file."""
    return f".{replica_id & 0xFFFFFFFF:08x}.img"
