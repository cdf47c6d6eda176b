"""The entries of the catalogue, which etcd holds and every node stores.

Each entry has a counter of its own, because etcd's revisions start anew when it is rebuilt. Of two
copies of an entry, `newer` picks the one that counts. docs/internals/catalogue.md gives the rules.

Release 0.3 drops the fields that it does not know whenever it writes an entry. So the default of
each later field must be safe.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, Final, TypeVar

from repl.messages.fates import FormerName
from repl.messages.steps import Advice, Step, Steps

FORMAT_VERSION: Final = 1
#: The format of whatever has an entry with three replicas, so that release 0.4 leaves it alone.
THREE_REPLICAS_FORMAT: Final = 2
#: The same for a renamed volume, whose replicas an older release would not find.
RENAMED_FORMAT: Final = 3
#: The same for a volume that mounts others. Release 0.5 would run its services without those.
GROUP_FORMAT: Final = 4
#: An order on a stray raises its counter to a multiple of this, which outranks even a tombstone.
#: A field would not do, because release 0.3 would drop it.
COUNTER_LEAP: Final = 1 << 32
#: Blank replicas make no first generation for a `create` that was requested longer ago than this.
CREATION_VALID_S: Final = 600
#: It precedes a backup's id in `Creation.source`. An older release would drop a field of its own,
#: and then end the creation with a blank volume.
BACKUP_SOURCE: Final = "backup "
#: Likewise, it precedes the NODE:PATH of an image that a command imports.
IMAGE_SOURCE: Final = "image "


class NodeState(enum.Enum):
    """What an operator wants of a node."""

    ACTIVE = "active"
    #: It gives up its primaries, and gets no new replica.
    DRAINED = "drained"
    #: It also gives up its replicas.
    EVACUATED = "evacuated"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True)
class DrainedDisk:
    """A directory that is to give up its replicas."""

    path: str
    #: Its replicas go to the node's other disks, although each then lacks its peer for a while.
    is_in_place: bool = False


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """A data node. It enters itself, from its own configuration."""

    name: str
    #: Where peers connect, as HOST:PORT.
    address: str
    #: Where NBD clients connect over TLS. Empty if the node has no such listener.
    nbd_address: str = ""
    zone: str = ""
    state: NodeState = NodeState.ACTIVE
    counter: int = 0
    #: Random for each write. It decides between two copies with the same counter.
    nonce: int = 0
    drained_disks: tuple[DrainedDisk, ...] = ()
    #: `[node] addresses`. If release 0.5 drops them in a write, the node enters them again.
    addresses: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        return f"nodes/{self.name}"


@dataclass(frozen=True, slots=True)
class PlacedReplica:
    """One placement of a volume on a node. A later placement on that node has another id."""

    node: str
    id: int
    #: The path of the file or the device on that node.
    backing: str
    #: It exists already, and takes no room in the node's directory.
    is_device: bool = False
    #: It was a volume of the node's files.
    is_imported: bool = False

    @property
    def folder(self) -> str:
        """The directory of its file; "" for a device."""
        return "" if self.is_device else self.backing.rpartition("/")[0] or "/"


@dataclass(frozen=True, slots=True)
class Creation:
    """What is left to do for a new volume. Only while an entry has one may its data be made."""

    #: The filesystem to make, or "".
    filesystem: str = ""
    #: Wall-clock time, for display and for giving up.
    began_s: int = 0
    #: VOLUME@SNAPSHOT to copy, or "", and that snapshot's id. See also `BACKUP_SOURCE` and
    #: `IMAGE_SOURCE`.
    source: str = ""
    source_id: str = ""
    #: Both nodes keep clients and services away until the creation ends. Release 0.3 does not.
    is_guarded: bool = False
    #: If the first replica makes the data without the second: the `state_id` of its node.
    maker_id: int = 0
    #: The store of the backup that is restored, as `replctl backup` names it. Only for advice.
    store: str = ""
    #: With three replicas: the creation may end before the third has joined.
    may_lack_third: bool = False
    #: Each node builds its replica from its own copy of `source`, if it has a sound one.
    is_local: bool = False


@dataclass(frozen=True, slots=True)
class Move:
    """The replica on `leaving` is to be succeeded by `newcomer`. The other replicas stay."""

    leaving: str
    newcomer: PlacedReplica
    #: The leaving replica is dead or has failed, so the move does not wait for it.
    is_replacement: bool = False
    #: It is to end without the newcomer, unless that has joined already.
    is_cancelled: bool = False
    #: An operator has ordered this very move.
    is_ordered: bool = False


@dataclass(frozen=True, slots=True)
class Setback:
    """A move that was given up. Setbacks end the attempts that a primary makes by itself."""

    leaving: str
    newcomer: str
    is_replacement: bool
    #: Why the newcomer has failed. Empty if an operator has cancelled the move.
    why: str = ""


@dataclass(frozen=True, slots=True)
class Retired:
    """A replica that the volume no longer uses. Its node moves it into the wastebasket."""

    replica: PlacedReplica
    #: Release 0.3 erases the replica by these ids of the primary's generations at the retirement.
    #: Empty if the primary had damage, so that the retired replica is kept.
    generations: tuple[int, ...] = ()
    #: An operator has ordered its deletion, whatever it holds.
    is_given_up: bool = False


@dataclass(frozen=True, slots=True)
class Deletion:
    """What was known when a volume was deleted."""

    #: Wall-clock time, for display and to tell the last deletion of a name.
    at_s: int = 0
    #: The id of the generation that had every acknowledged write, or 0 if no node could say.
    generation: int = 0
    #: An operator has ordered that nothing be kept.
    is_purged: bool = False
    #: It undoes a creation that has failed.
    is_undo: bool = False
    #: The volume still waited for its data: see `VolumeEntry.is_unfilled`.
    was_unfilled: bool = False
    #: The other volumes that its services mounted. A kept replica may have an older `start` list.
    mounted: tuple[str, ...] = ()
    #: The `stand_ins` of its services, for the same reason. Empty if it has never had any.
    lists: tuple[str, ...] = ()
    #: The nodes that listed damage in their replica or in its snapshots.
    damaged_on: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Revival:
    """The kept replica that becomes the first replica of an undeleted volume."""

    node: str
    kept_id: int


@dataclass(frozen=True, slots=True)
class Provenance:
    """The kept replica that an undelete has used, and those whose data that one lacks."""

    node: str
    kept_id: int
    #: The ids of the kept replicas that neither expire nor are deleted to free space.
    spared: tuple[int, ...] = ()
    #: The ids of the other kept replicas that are certain to be no newer. Release 0.5 drops them.
    covered: tuple[int, ...] = ()
    #: The volume exists besides, so this copy of a standby follows no backups. 0.5 drops it.
    is_second_copy: bool = False


@dataclass(frozen=True, slots=True)
class Standby:
    """The backups that a standby follows."""

    #: The store, as the arguments of `replctl backup` name it. Only for advice.
    store: str
    source: str
    #: The fork, which identifies the source whatever becomes of its name.
    line: str
    every_s: int


@dataclass(frozen=True, slots=True)
class Trial:
    """The services have changed, and have not been seen running yet."""

    #: The `start` list that last ran. It returns if they fail, unless `groups.is_final`.
    former: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class MountedVolume:
    """Another volume that a volume's services mount. See `groups`."""

    name: str
    #: Its entry's id, so that the services never take a later volume of that name.
    id: int
    #: The fork of its data on which the services may start. "" before their first start.
    fork: str = ""


@dataclass(frozen=True, slots=True, init=False)
class Trouble:
    """Why a node does not do what the catalogue says."""

    code: str
    why: str
    next: str = ""
    #: It will not pass by itself.
    is_final: bool = False
    #: See `Advice.stored_steps`.
    next_steps: tuple[Step, ...] = ()

    def __init__(
        self, code: str, why: str, advice: Steps = "", is_final: bool = False, **stored: Any
    ) -> None:
        """Take the `advice`, or from a decoder the `stored` fields `next` and `next_steps`."""
        given = Advice(advice)
        object.__setattr__(self, "code", code)
        object.__setattr__(self, "why", why)
        object.__setattr__(self, "next", stored.get("next", str(given)))
        object.__setattr__(self, "is_final", is_final)
        object.__setattr__(self, "next_steps", stored.get("next_steps", given.stored_steps))

    @property
    def advice(self) -> Advice:
        return Advice.from_stored(self.next, self.next_steps)


@dataclass(frozen=True, slots=True)
class VolumeEntry:
    """A volume. With `is_deleted` it is a tombstone, which outranks every other copy."""

    #: Random. It is not the id of the replicas' lineage, which is `volume_id`.
    id: int
    name: str
    size_bytes: int
    #: Two or three. Their order does not tell which of three is the follower.
    replicas: tuple[PlacedReplica, ...]
    #: The keys of a `[volumes.NAME]` table, without `size`, `backing` and `peers`.
    settings: Mapping[str, Any] = field(default_factory=dict)
    #: The order chooses it. Release 0.3 leaves it 0 until the first generation exists.
    volume_id: int = 0
    #: Those from before each restore of the lost volume, oldest first. Its backups have them.
    former_volume_ids: tuple[int, ...] = ()
    creation: Creation | None = None
    #: The `--mkfs` and the `--from` with which it was created, or "".
    filesystem: str = ""
    source: str = ""
    #: The id of the snapshot that `source` named then. "" if release 0.5 has made the copy.
    source_id: str = ""
    move: Move | None = None
    retired: tuple[Retired, ...] = ()
    is_deleted: bool = False
    deletion: Deletion | None = None
    #: The id of the deleted volume from which it was undeleted, or 0.
    origin: int = 0
    #: It never changes. None if release 0.4 has undeleted the volume.
    provenance: Provenance | None = None
    #: Set until an undeleted volume is served.
    revival: Revival | None = None
    trial: Trial | None = None
    #: Why the last trial has failed.
    rejection: Trouble | None = None
    #: The last moves that were given up since an order.
    setbacks: tuple[Setback, ...] = ()
    #: A replica is to be built anew on its own node. `leaving` is the newcomer's node.
    relocation: Move | None = None
    #: The ids of the snapshots whose only copy may leave with a replica, as an operator confirmed.
    expendable_snapshots: tuple[str, ...] = ()
    #: The wall-clock time of its first write, but at least `next_s` of the horizon then.
    born_s: int = 0
    #: It was created on one replica, and no second one has joined yet.
    lacks_second: bool = False
    #: Its PersistentVolumeClaim, as `repl.messages.pvc` writes it, or "".
    pvc: str = ""
    #: The entry's counter at the last change of `pvc`.
    pvc_counter: int = 0
    #: The label by which another system knows the volume, or "". See `owners`.
    owner: str = ""
    #: The entry's counter at the last change of `owner`.
    owner_counter: int = 0
    #: The backup whose settings `restore --all` may still add, or "". See `restored_settings`.
    settings_from: str = ""
    #: As its primary has last recorded it. See `standbys`.
    standby: Standby | None = None
    #: The entry's counter at the last change of `standby`.
    standby_counter: int = 0
    #: The last changes that have led to its `start` list, oldest first. See `list_history`.
    list_changes: tuple[str, ...] = ()
    #: How many of them, from the end, have only appended programs or addresses.
    list_appends: int = 0
    #: Its last replica was added to a pair, and has not been in sync yet. Only for display.
    is_growing: bool = False
    #: One of its three replicas is to go. The primary chooses which.
    is_shrinking: bool = False
    #: With three replicas, in a move or a shrink: the node that the others no longer replicate
    #: with. While it is "", a newcomer waits.
    excluded: str = ""
    #: Each name that a rename has taken from it, once. The first is the one it was made with.
    former_names: tuple[FormerName, ...] = ()
    #: The other volumes that its `start` list mounts, or the former list of its `trial`.
    mounted: tuple[MountedVolume, ...] = ()
    #: While it mounts others: `MountedVolume.fork` for its own data.
    fork: str = ""
    counter: int = 0
    nonce: int = 0

    @property
    def key(self) -> str:
        return f"volumes/{self.id:016x}"

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes of its replicas, without a newcomer."""
        return tuple(each.node for each in self.replicas)

    @property
    def has_three(self) -> bool:
        """Whether it has three replicas, of which one may be blank or about to go."""
        return len(self.replicas) == 3

    @property
    def format(self) -> int:
        """The version of the format in which it is stored."""
        if self.mounted:
            return GROUP_FORMAT
        if self.former_names:
            return RENAMED_FORMAT
        return THREE_REPLICAS_FORMAT if self.has_three else FORMAT_VERSION

    @property
    def renamed_s(self) -> int:
        """When it was last renamed, or 0. It grows with each rename, whatever the clocks say."""
        return max((each.until_s for each in self.former_names), default=0)

    @property
    def previous_name(self) -> str:
        """Its name before the last rename, or ""."""
        names = (each.name for each in self.former_names if each.until_s == self.renamed_s)
        return next(names, "")

    def has_had(self, name: str) -> bool:
        """Return whether this is its name, or a former one."""
        return name == self.name or any(each.name == name for each in self.former_names)

    @property
    def wanted_replicas(self) -> int:
        """The value of its `replicas` setting."""
        return 2 if self.is_shrinking else len(self.replicas)

    @property
    def placed(self) -> tuple[PlacedReplica, ...]:
        """Its replicas, and a newcomer."""
        return (*self.replicas, *([self.move.newcomer] if self.move else []))

    @property
    def named_replicas(self) -> tuple[PlacedReplica, ...]:
        """Its replicas, a newcomer, and the retired ones that are not put away yet."""
        return (*self.placed, *(each.replica for each in self.retired))

    @property
    def named_nodes(self) -> tuple[str, ...]:
        return tuple(each.node for each in self.named_replicas)

    @property
    def restored_backup(self) -> str:
        """The id of the backup for whose data the volume waits, or ""."""
        source = self.creation.source if self.creation else ""
        return source.removeprefix(BACKUP_SOURCE) if source.startswith(BACKUP_SOURCE) else ""

    @property
    def source_name(self) -> str:
        """The name that the volume had whose snapshot this one is a copy of."""
        return self.source.partition("@")[0]

    @property
    def is_unfilled(self) -> bool:
        """Whether it waits for the data of an image, a snapshot or a backup, and has no other."""
        return self.creation is not None and self.creation.is_guarded and bool(self.creation.source)

    @property
    def awaited_image(self) -> str:
        """The NODE:PATH of the image for whose data the volume waits, or ""."""
        source = self.creation.source if self.creation else ""
        return source.removeprefix(IMAGE_SOURCE) if source.startswith(IMAGE_SOURCE) else ""

    @property
    def staying(self) -> str:
        """The node whose replica stays during the move of a pair. Of three, two stay."""
        assert self.move is not None
        return self.nodes_without(self.move.leaving)[0]

    def nodes_without(self, node: str) -> tuple[str, ...]:
        """Return the nodes of its other replicas, without a newcomer."""
        return tuple(each for each in self.nodes if each != node)

    def replica_on(self, node: str) -> PlacedReplica | None:
        """Return the node's replica, which may be a newcomer."""
        return next((each for each in self.placed if each.node == node), None)


@dataclass(frozen=True)
class Horizon:
    """A substitute for the forgotten tombstones: it names the old volumes that are still known."""

    #: The volumes that were born before `before_s` are forgotten, except those with these ids.
    known: tuple[int, ...] = ()
    before_s: int = 0
    #: `before_s` of the next horizon.
    next_s: int = 0
    counter: int = 0
    nonce: int = 0

    key: ClassVar[str] = "horizon"
    name: ClassVar[str] = "the horizon"

    @cached_property
    def _known(self) -> frozenset[int]:
        return frozenset(self.known)

    def has_forgotten(self, volume: VolumeEntry) -> bool:
        """Return whether the volume lies behind the horizon."""
        return volume.born_s < self.before_s and volume.id not in self._known


Entry = NodeEntry | VolumeEntry | Horizon
_Entry = TypeVar("_Entry", NodeEntry, VolumeEntry, Horizon)


def newer(one: _Entry, other: _Entry) -> _Entry:
    """Return the higher-ranking of two copies of one entry."""
    return max(one, other, key=_rank)


def _united(one: VolumeEntry, other: VolumeEntry) -> VolumeEntry:
    """Return the newer copy, with the fields that must outlast a write by an older release.

    Without `born_s`, a live volume would lie behind the horizon. Without `provenance`, a spared
    replica would expire. Without `owner`, Proxmox would no longer find a guest's disk.
    Without `source_id`, a repeated copy would be refused. Without `standby`, a lost standby would
    be restored as an ordinary volume. Without `former_volume_ids`, it would lose earlier backups.
    The later rename counts too, because a restored etcd must not take a name back.
    """
    best, born_s = newer(one, other), max(one.born_s, other.born_s)
    pvc_counter, pvc = max((one.pvc_counter, one.pvc), (other.pvc_counter, other.pvc))
    provenances = filter(None, (best.provenance, one.provenance, other.provenance))
    provenance = max(provenances, key=lambda it: (len(it.covered), it.is_second_copy), default=None)
    if best.provenance != provenance:
        best = replace(best, provenance=provenance)
    if not best.source_id and (source_id := one.source_id or other.source_id):
        best = replace(best, source_id=source_id)
    former_ids = max(one.former_volume_ids, other.former_volume_ids, key=lambda it: (len(it), it))
    if best.former_volume_ids != former_ids:
        best = replace(best, former_volume_ids=former_ids)
    renamed = max(one, other, key=lambda each: (each.renamed_s, each.name))
    if (best.renamed_s, best.name) != (renamed.renamed_s, renamed.name) and renamed.former_names:
        best = replace(best, name=renamed.name, former_names=renamed.former_names)
    labelled = max(one, other, key=lambda each: (each.owner_counter, each.owner))
    if (best.owner_counter, best.owner) != (labelled.owner_counter, labelled.owner):
        best = replace(best, owner=labelled.owner, owner_counter=labelled.owner_counter)
    followed = max(one, other, key=lambda each: (each.standby_counter, repr(each.standby)))
    if (best.standby_counter, best.standby) != (followed.standby_counter, followed.standby):
        best = replace(best, standby=followed.standby, standby_counter=followed.standby_counter)
    if (best.born_s, best.pvc_counter, best.pvc) == (born_s, pvc_counter, pvc):
        return best
    return replace(best, born_s=born_s, pvc_counter=pvc_counter, pvc=pvc)


def _rank(entry: Entry) -> tuple[int, bool, int, int, int]:
    if isinstance(entry, Horizon):
        return 0, False, entry.counter, entry.nonce, 0
    if isinstance(entry, NodeEntry):
        return 0, False, entry.counter, entry.nonce, len(entry.drained_disks)
    # An older release keeps copies that lack these fields. They must rank lower, or two nodes would
    # overwrite each other's copy in etcd for ever.
    later = [entry.deletion, entry.origin, entry.revival, entry.trial, entry.rejection]
    inner = [entry.creation and entry.creation.is_guarded, entry.move and entry.move.is_ordered]
    later += [
        bool(entry.expendable_snapshots),
        entry.lacks_second,
        bool(entry.creation and entry.creation.store),
        bool(entry.creation and entry.creation.is_local),
        bool(entry.deletion and entry.deletion.was_unfilled),
        bool(entry.settings_from),
        bool(entry.deletion and entry.deletion.mounted),
        bool(entry.deletion and entry.deletion.lists),
        bool(entry.deletion and entry.deletion.damaged_on),
        bool(entry.list_changes),
        bool(entry.provenance and entry.provenance.covered),
    ]
    count = sum(map(bool, [*later, *inner, entry.setbacks, entry.relocation]))
    return entry.counter // COUNTER_LEAP, entry.is_deleted, entry.counter, entry.nonce, count


@dataclass(frozen=True)
class Catalogue:
    """All entries that are known: nodes by name, and volumes by id."""

    nodes: Mapping[str, NodeEntry] = field(default_factory=dict)
    volumes: Mapping[int, VolumeEntry] = field(default_factory=dict)
    #: The entries behind the horizon that are no tombstones. They come from an old copy.
    strays: Mapping[int, VolumeEntry] = field(default_factory=dict)
    horizon: Horizon = field(default_factory=Horizon)

    @property
    def live(self) -> list[VolumeEntry]:
        """The volumes that are not deleted, by name."""
        found = (each for each in self.volumes.values() if not each.is_deleted)
        return sorted(found, key=lambda each: (each.name, each.id))

    @cached_property
    def leaders(self) -> Mapping[int, list[VolumeEntry]]:
        """By the id of a volume: those that have it in `mounted`. Every status asks for that."""
        found: dict[int, list[VolumeEntry]] = {}
        for leader in self.live:
            for each in leader.mounted:
                found.setdefault(each.id, []).append(leader)
        return found

    @property
    def entries(self) -> list[Entry]:
        """All entries. The horizon comes first, so that an empty etcd gets it first."""
        first = [self.horizon] if self.horizon.counter else []
        return [*first, *self.nodes.values(), *self.volumes.values(), *self.strays.values()]

    def current(self, volume: VolumeEntry) -> VolumeEntry:
        """Return a volume's present entry. For one that is forgotten, that is a tombstone."""
        return self.volumes.get(volume.id) or VolumeEntry(
            volume.id,
            volume.name,
            volume.size_bytes,
            volume.replicas,
            is_deleted=True,
            deletion=Deletion(),
        )

    def named(self, name: str) -> VolumeEntry | None:
        """Return the volume with this name, unless it is deleted."""
        found = (v for v in self.volumes.values() if v.name == name and not v.is_deleted)
        return min(found, key=lambda each: each.id, default=None)

    @cached_property
    def shared_names(self) -> Mapping[str, Mapping[str, tuple[str, ...]]]:
        """The names that several live volumes have, each with those volumes' nodes by their ids.

        An etcd that was rebuilt or restored may not know that a name is taken.
        """
        found: dict[str, dict[str, tuple[str, ...]]] = {}
        for each in self.live:
            found.setdefault(each.name, {})[f"{each.id:016x}"] = each.nodes
        return {name: volumes for name, volumes in found.items() if len(volumes) > 1}

    def merged(self, entries: Iterable[Entry]) -> Catalogue:
        """Add entries, and keep the newer of two copies. Only forgotten tombstones are dropped."""
        nodes, found, horizon = dict(self.nodes), {**self.volumes, **self.strays}, self.horizon
        for entry in entries:
            if isinstance(entry, Horizon):
                horizon = newer(horizon, entry)
            elif isinstance(entry, NodeEntry):
                nodes[entry.name] = newer(nodes.get(entry.name, entry), entry)
            else:
                found[entry.id] = _united(found.get(entry.id, entry), entry)
        volumes = {key: each for key, each in found.items() if not horizon.has_forgotten(each)}
        strays = {key: e for key, e in found.items() if not (key in volumes or e.is_deleted)}
        new = Catalogue(nodes, volumes, strays, horizon)
        return self if new == self else new
