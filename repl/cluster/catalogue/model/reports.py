"""What each node publishes of itself, and the cluster as one node sees it."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, Final

from repl.cluster.catalogue.model.entries import (
    Catalogue,
    DrainedDisk,
    NodeState,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.wastebasket import Kept, with_present_name
from repl.config import disk_marks
from repl.messages.steps import Advice, Step

#: A node counts as down when its heartbeat has not changed for this long.
DOWN_AFTER_S: Final = 10.0
#: After this long, which is three heartbeats, its report no longer shows that a volume is healthy.
LATE_AFTER_S: Final = 6.0
#: The state of a directory that has replicas, and is not in `[cluster] backings`.
UNLISTED: Final = "unlisted"
#: The refusals of a promotion that `--peer-dead` lifts, and those that need `--lose-data`.
NEEDS_PEER_DEAD: Final = ("PROMOTE_NO_EVIDENCE", "PROMOTE_RELEASED")
NEEDS_LOSE_DATA: Final = ("PROMOTE_OUTDATED", "PROMOTE_CACHE_LOST")
#: The `feature_level` from which a node runs volumes with three replicas.
THREE_REPLICAS_LEVEL: Final = 2
#: The one from which it follows a rename.
RENAME_LEVEL: Final = 3
#: The one from which a shorter period of backups waits for a day. Release 0.5 has the one before.
PERIODS_LEVEL: Final = 4
#: The one from which it restores a lost standby as a standby.
STANDBYS_LEVEL: Final = 4
#: The one from which it moves its snapshots to a changed `snapshot_dir`.
SNAPSHOT_DIR_LEVEL: Final = 4
#: The one from which it completes a release that a switch has interrupted.
PENDING_RELEASES_LEVEL: Final = 4
#: The one from which the services of a volume can mount others.
GROUPS_LEVEL: Final = 4
#: The one from which it builds a clone from its own snapshot.
SEEDS_LEVEL: Final = 5
#: The one from which it knows the key `read_check`.
READ_CHECK_LEVEL: Final = 6
#: It takes part in `replctl volume restart`.
RESTARTS_LEVEL: Final = 6
#: What a node of this release reports as its `feature_level`.
FEATURE_LEVEL: Final = READ_CHECK_LEVEL
#: A new replica must leave this share of an over-committed filesystem free.
FREE_SHARE_MIN: Final = 0.2
#: A rebuild need only leave this much, because redundancy matters more.
REBUILD_FREE_SHARE_MIN: Final = 0.1


@dataclass(frozen=True, slots=True)
class Usage:
    """The space that one replica takes, as in the `usage` of a volume's status."""

    total_bytes: int
    backing_bytes: int
    snapshots_bytes: int
    undo_bytes: int
    metadata_bytes: int
    is_device: bool
    #: The blocks of the backing that count for an older file. 0 up to release 0.5.
    shared_bytes: int = 0

    @property
    def allocated_bytes(self) -> int:
        """What a copy of the backing takes."""
        return self.backing_bytes + self.shared_bytes


@dataclass(frozen=True, slots=True)
class Health:
    """A replica's health. The fields after `next_steps` are new in release 0.5."""

    #: `ok`, `degraded` or `critical`, and its reason.
    level: str = "critical"
    sentence: str = ""
    #: The advice of its worst finding, as text and as `Advice.stored_steps`.
    next: str = ""
    next_steps: tuple[Step, ...] = ()
    #: While it serves: the nodes whose replicas are not in sync.
    missing: tuple[str, ...] = ()
    #: Only a voter that cannot be used prevents a failover.
    lacks_voter: bool = False
    #: Its worst finding only says that a replica or a voter is missing.
    is_due_to_absence: bool = False
    #: In that case: its worst finding that has another cause.
    other_problem: Trouble | None = None

    @property
    def advice(self) -> Advice:
        """What its worst finding advises a reader on its own node."""
        return Advice.from_stored(self.next, self.next_steps)


@dataclass(frozen=True, slots=True)
class Takeover:
    """Whether a replica could become the primary, by a failover or by `promote`."""

    #: While it is in sync: why a node could not claim it yet. Otherwise "".
    unarmed_why: str = ""
    is_failover_paused: bool = False
    #: While no primary is known: its generation's counter, and whether `promote` would be granted.
    #: These two and the next field are new in release 0.5.
    generation: int = 0
    is_promotable: bool = False
    #: The code with which `promote` would then be refused, or "".
    promotion: str = ""


@dataclass(frozen=True, slots=True)
class Use:
    """What uses a replica."""

    #: The state of its services, or "" without any.
    services: str = ""
    #: The services that it is starting or stopping. New in release 0.5.
    changing_services: tuple[str, ...] = ()
    #: Why a service that has left the list has not stopped. Release 0.5 does not report that.
    failed_stop: Trouble | None = None
    #: What uses it apart from its services, or "".
    user: str = ""
    #: The node that has it attached, or "".
    holder: str = ""
    #: The node that has it attached beside `holder`, for a migration, or "". New in release 0.5.
    second_holder: str = ""

    @property
    def holders(self) -> tuple[str, ...]:
        return tuple(node for node in (self.holder, self.second_holder) if node)


@dataclass(frozen=True, slots=True)
class Copying:
    """The data that is being copied to or from a replica."""

    #: On the node that stays in a move: `waiting`, `copying`, `done` or `cancelled`.
    move: str = ""
    #: What that move waits for, or "".
    move_why: str = ""
    #: What its snapshots take while it fetches one, or else 0.
    fetched_bytes: int = 0
    #: The share of a running resync or move that is done, in percent.
    percent: int | None = None
    #: It has a resync that is neither paused nor stalled. Release 0.5 does not report that.
    is_resyncing: bool = False


@dataclass(frozen=True, slots=True)
class Space:
    """The space that a replica takes, and whether that suffices."""

    #: None if it is unknown. A change of it alone leaves two reports equal: see `usage.py`.
    usage: Usage | None = field(default=None, compare=False)
    #: A write has found no space under its backing.
    is_full: bool = False
    #: It has no snapshots, or they could keep all its data if a client trimmed that.
    can_keep_trimmed: bool = False


@dataclass(frozen=True, slots=True)
class ThreeReplicas:
    """What a replica knows of the other two. A replica of a pair leaves it empty."""

    #: The members of its generation, the primary first, and that generation's follower or "".
    members: tuple[str, ...] = ()
    follower: str = ""
    #: The nodes that it knows to be in sync, itself included. Only the primary knows all.
    in_sync: tuple[str, ...] = ()
    #: It is or last was the follower, so only an operator can promote it.
    is_follower: bool = False
    #: The node that its worker links to besides its `peer`, or "".
    third: str = ""
    #: It lacks snapshots that its peer has, and has not given up copying them.
    awaits_snapshots: bool = False

    @property
    def named(self) -> tuple[str, ...]:
        """The nodes that its generation lists."""
        return (*self.members, self.follower) if self.follower else self.members


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """The state of one volume on one node.

    In JSON, the fields of its parts stand beside its own, so no two of them may share a name.
    """

    # Which replica it is, and the settings that it runs with.
    name: str
    #: `PlacedReplica.id`, or 0 for a volume of the node's files.
    replica_id: int = 0
    #: The counter of the entry that is in effect.
    counter: int = 0
    size_bytes: int = 0
    volume_id: int = 0
    #: The keys that take effect at its next start.
    pending: tuple[str, ...] = ()
    #: Some of the volume's backups are kept only by an earlier `keep`, for the rest of its day.
    #: New in release 0.5.
    has_expiring_backups: bool = False

    # Its role, and its peer.
    peer: str = ""
    #: True for the primary of a standby too.
    is_serving: bool = False
    #: With three replicas, it concerns `peer`.
    is_in_sync: bool = False
    #: Its node is handing it over, or knows its peer as the primary.
    is_switching: bool = False
    is_peer_primary: bool = False
    #: An operator has disconnected it from its peer.
    is_disconnected: bool = False
    #: It knows of a split-brain.
    has_diverged: bool = False

    # Its data.
    #: It is a whole image with a generation. A newcomer is that once it has joined.
    is_whole: bool = False
    #: It is open, and has no generation. New in release 0.5.
    is_blank: bool = False
    #: Blocks of it or of its snapshots are damaged or in doubt, so another replica may be better.
    has_damage: bool = False
    #: It has yet to compare a snapshot with another replica's, or to replace it.
    #: New in release 0.6.
    has_unverified: bool = False
    has_failed: bool = False
    #: It cannot be opened, and that will not pass by itself.
    is_closed: bool = False
    #: Its backing was missing when it was opened, and exists now. New in release 0.5.
    is_backing_back: bool = False

    # What holds it up.
    trouble: Trouble | None = None
    #: Something has held it up for a while: that trouble, the lack of a primary, or the arming.
    is_blocked: bool = False

    # Its parts.
    health: Health = Health()
    takeover: Takeover = Takeover()
    use: Use = Use()
    copying: Copying = Copying()
    space: Space = Space()
    three: ThreeReplicas = ThreeReplicas()

    @property
    def is_stopped(self) -> bool:
        return self.trouble is not None and self.trouble.code == "VOLUME_STOPPED"

    @property
    def is_held_back(self) -> bool:
        """Whether an operator keeps the replica from getting in sync."""
        return self.is_stopped or self.is_disconnected

    @property
    def may_have_damage(self) -> bool:
        """Whether it may need a good copy. After a restart, a damaged snapshot is unverified."""
        return self.has_damage or self.has_unverified

    @property
    def is_unusable(self) -> bool:
        """Whether the replica is certain not to get in sync as it is."""
        return self.has_failed or self.is_closed


#: The names of the parts of a `ReplicaReport`.
REPORT_PARTS: Final = tuple(
    each.name for each in fields(ReplicaReport) if is_dataclass(each.default)
)


@dataclass(frozen=True, slots=True)
class FileVolume:
    """A volume as a node's files define it."""

    backing: str
    is_device: bool
    #: Its keys without `size`, `backing` and `peers`.
    settings: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class KeptReport:
    """The state of a replica in a node's wastebasket."""

    kept: Kept
    used_bytes: int = 0
    snapshots: int = 0
    #: Why it does not expire. None if it does.
    trouble: Trouble | None = None
    #: 0 up to release 0.5.
    undo_versions: int = 0


@dataclass(frozen=True, slots=True)
class DiskReport:
    """The state of one directory for backings."""

    path: str
    #: A state of `disk_marks`, or UNLISTED.
    state: str = disk_marks.OK
    #: The disks of a node with the same number share their capacity. 0 if it is unusable.
    filesystem: int = 0
    #: The filesystem's bytes that are free, that the catalogue's files hold, or that the
    #: wastebasket would yield. The reserve for snapshots and backups is taken off, and so is what
    #: the volumes of the node's files may still take.
    capacity_bytes: int = 0
    trouble: Trouble | None = None
    #: Release 0.5 lacks the remaining fields. It ignores them too, so it never over-commits.
    #: The filesystem's size, or 0 if that is unknown.
    total_bytes: int = 0
    #: Its bytes that are really free, or that the wastebasket would yield.
    free_bytes: int = 0
    #: It can give two files the same blocks: it is btrfs, or XFS with reflinks.
    can_share: bool = False
    #: The `[cluster] overcommit` that is in effect for it.
    overcommit: float = 1.0
    #: That it fills up, or why the configured ratio is not in effect.
    warning: Trouble | None = None
    #: Its ratio is above 1, or it has more promised than its capacity since the ratio was.
    is_thin: bool = False
    #: What `replctl disk release` would free.
    reserve_bytes: int = 0


@dataclass(frozen=True, slots=True)
class UsedPath:
    """A path on a node whose data no drain moves."""

    #: `snapshot_dir`, or the `backing` of a volume in files.
    key: str
    path: str
    volumes: tuple[str, ...]
    #: As in `DiskReport`. 0 if it is not known, or is that of `state_dir`, which no drain empties.
    filesystem: int = 0


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state of one node."""

    version: str = ""
    #: For release 0.3, which knows no `disks`: the disk with the most room, and that room plus
    #: the sizes of all the node's files.
    backings: str = ""
    capacity_bytes: int = 0
    #: `[cluster] commands`, and the names of the node's `[stores]`.
    commands: str = ""
    stores: tuple[str, ...] = ()
    #: Each `snapshot_dir` of the catalogue's volumes that the node lacks.
    missing_dirs: tuple[str, ...] = ()
    #: The counter of the node's own entry that is in effect.
    counter: int = 0
    replicas: Mapping[str, ReplicaReport] = field(default_factory=dict)
    files: Mapping[str, FileVolume] = field(default_factory=dict)
    troubles: tuple[Trouble, ...] = ()
    #: Its worst finding apart from its volumes.
    problem: Trouble | None = None
    #: `[cluster] keep_deleted`. None from release 0.3, which has no wastebasket.
    keep_s: int | None = None
    wastebasket: tuple[KeptReport, ...] = ()
    #: Empty from release 0.3.
    disks: tuple[DiskReport, ...] = ()
    #: `forgetting.digest_of` the catalogue that it has stored. Empty from release 0.3.
    stored_digest: str = ""
    #: Random, and stored with its catalogue, so a node that has lost that has another. It is 0
    #: from a release that cannot create a volume on one replica.
    state_id: int = 0
    #: Rises when a release begins to follow a rule that other nodes rely on. 0 up to release 0.4.
    feature_level: int = 0
    #: The paths with which its volumes run. Empty up to release 0.4.
    paths: tuple[UsedPath, ...] = ()
    #: By directory: whether it lies on a thin disk. For any other path, its nearest parent counts.
    overcommitted_paths: Mapping[str, bool] = field(default_factory=dict)

    def is_overcommitted_at(self, path: str) -> bool:
        """Return whether a path lies on a thin disk, as far as its text tells."""
        known = self.overcommitted_paths
        place = PurePosixPath(path if path in known else posixpath.normpath(path))
        nearest = (each for each in (path, *map(str, (place, *place.parents))) if each in known)
        return known.get(next(nearest, ""), False)


@dataclass(frozen=True, slots=True)
class Commitment:
    """What the catalogue's replicas ask of one filesystem."""

    #: The sum of their sizes, and the part of it that is preallocated.
    promised_bytes: int
    preallocated_bytes: int
    #: What the copies in progress still lack. 0 unless the disk is thin.
    incoming_bytes: int


def is_preallocated(volume: VolumeEntry) -> bool:
    return str(volume.settings.get("preallocate")).strip().lower() in ("true", "yes", "on")


def primaries_among(reports: Mapping[str, ReplicaReport | None]) -> list[str]:
    """Return the nodes that serve. A report is outdated if it is in sync with a serving peer."""
    found = {node: each for node, each in reports.items() if each and each.is_serving}

    def is_outdated(node: str, report: ReplicaReport) -> bool:
        partners = {report.peer, *report.three.in_sync} - {node}
        return report.is_in_sync and not partners.isdisjoint(found)

    current = [node for node, each in found.items() if not is_outdated(node, each)]
    return current or list(found)[:1]


@dataclass(frozen=True)
class ClusterView:
    """The catalogue, the last reports, and for how long each node's heartbeat has stood still."""

    catalogue: Catalogue
    reports: Mapping[str, NodeReport]
    silent_s: Mapping[str, float]
    #: The nodes that have not renewed their report since the daemon's start, or since a request.
    unconfirmed: frozenset[str] = frozenset()
    #: By node: the time of its last heartbeat, by its own clock. It is only shown to people.
    last_beat_s: Mapping[str, float] = field(default_factory=dict)

    def is_up(self, node: str) -> bool:
        """Return whether the node is not known to be down. Placement and rebuilding go by this."""
        return node in self.reports and self.silent_s.get(node, DOWN_AFTER_S) < DOWN_AFTER_S

    def is_confirmed(self, node: str) -> bool:
        """Return whether the node's report is current, so that a success or an OK may rest on it.

        A node that is up and not confirmed is unknown.
        """
        is_recent = self.is_up(node) and self.silent_s[node] < LATE_AFTER_S
        return is_recent and node not in self.unconfirmed

    def with_down(self, nodes: Iterable[str]) -> ClusterView:
        """Return the view in which these nodes are down too."""
        return replace(self, silent_s={**self.silent_s, **dict.fromkeys(nodes, DOWN_AFTER_S)})

    def state_of(self, node: str) -> NodeState:
        entry = self.catalogue.nodes.get(node)
        return NodeState.ACTIVE if entry is None else entry.state

    def is_unwanted(self, replica: PlacedReplica) -> bool:
        """Return whether an operator has ordered that the replica's place be emptied."""
        is_node = self.state_of(replica.node) in (NodeState.EVACUATED, NodeState.REMOVED)
        return is_node or self.drain_of(replica.node, replica.folder) is not None

    def drain_of(self, node: str, path: str) -> DrainedDisk | None:
        entry = self.catalogue.nodes.get(node)
        return next((d for d in (entry.drained_disks if entry else ()) if d.path == path), None)

    def report_of(self, name: str, replica: PlacedReplica) -> ReplicaReport | None:
        """Return the current state of a replica; None if its node is down or does not have it."""
        return self.last_report_of(name, replica) if self.is_up(replica.node) else None

    def obstacle_to(self, name: str, replica: PlacedReplica) -> Trouble | None:
        """Return the trouble of a node that runs another replica in place of this one for good."""
        trouble = self.trouble_of_namesake(name, replica)
        if trouble is None or not trouble.is_final:
            return None
        return trouble if trouble.code in ("NODE_LAGS", "NAME_IN_BOTH") else None

    def is_behind_former(self, name: str, replica: PlacedReplica) -> bool:
        """Return whether an earlier volume of this name is in use on the replica's node."""
        trouble = self.trouble_of_namesake(name, replica)
        return trouble is not None and trouble.code == "VOLUME_IN_USE"

    def trouble_of_namesake(self, name: str, replica: PlacedReplica) -> Trouble | None:
        """Return the trouble of another replica that has this one's name on its node."""
        if not self.is_up(replica.node) or replica.node not in self.reports:
            return None
        other = self.reports[replica.node].replicas.get(name)
        if other is None or other.replica_id in (0, replica.id) or other.trouble is None:
            return None
        # If the entry names that replica as retired, its node is about to remove it.
        volume = self.catalogue.named(name)
        if volume is None or any(each.id == other.replica_id for each in volume.named_replicas):
            return None
        return other.trouble

    def last_report_of(self, name: str, replica: PlacedReplica) -> ReplicaReport | None:
        """Return a replica as its node has last reported it, however long ago.

        If that node has yet to follow a rename, the report has a former name of the volume.
        """
        report = self.reports.get(replica.node)
        if report is None:
            return None
        found = report.replicas.get(name)
        if found is not None and found.replica_id == replica.id:
            return found
        for former in self._former_names.get(name, ()):
            found = report.replicas.get(former)
            if found is not None and found.replica_id == replica.id:
                return found
        return None

    @cached_property
    def _former_names(self) -> Mapping[str, list[str]]:
        """By name: the former names of the volumes that have it, or were deleted with it."""
        found: dict[str, list[str]] = {}
        for volume in self.catalogue.volumes.values():
            for each in volume.former_names:
                found.setdefault(volume.name, []).append(each.name)
        return found

    def is_blocked(self, volume: VolumeEntry) -> bool:
        """Return whether the primary reports that the volume's move or switch does not go on."""
        reports = (self.report_of(volume.name, each) for each in volume.replicas)
        return any(each is not None and each.is_serving and each.is_blocked for each in reports)

    def are_upgraded(self, nodes: Iterable[str]) -> bool:
        """Return whether each of these nodes has reported a release after 0.3."""
        return all(node in self.reports and self.reports[node].keep_s is not None for node in nodes)

    def older_than_0_5(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that have not reported release 0.5 or a later one."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < 1]

    def lacking_three_replicas(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that have not reported a release with three replicas."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < THREE_REPLICAS_LEVEL]

    def lacking_periods(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes on which a shorter period of backups would not wait."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < PERIODS_LEVEL]

    def lacking_standbys(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that would restore a lost standby as an ordinary volume."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < STANDBYS_LEVEL]

    def lacking_snapshot_moves(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that would lose their snapshots to a new `snapshot_dir`."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < SNAPSHOT_DIR_LEVEL]

    def lacking_restarts(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that are known to take no part in `volume restart`."""
        reports = ((node, self.reports.get(node)) for node in nodes)
        return [node for node, each in reports if each and each.feature_level < RESTARTS_LEVEL]

    def lacking_pending_releases(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that would keep a hold if a switch interrupts its release."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < PENDING_RELEASES_LEVEL]

    def lacking_groups(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that cannot read the entry of a volume that mounts others."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < GROUPS_LEVEL]

    def lacking_renames(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that have not reported a release that follows a rename."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < RENAME_LEVEL]

    def lacking_read_checks(self, nodes: Iterable[str]) -> list[str]:
        """Return those of these nodes that would serve reads without checking them."""
        levels = {node: report.feature_level for node, report in self.reports.items()}
        return [node for node in nodes if levels.get(node, 0) < READ_CHECK_LEVEL]

    def keepers(self) -> list[str]:
        """Return the nodes whose wastebaskets count: all but those that are removed and down."""
        nodes = sorted(self.reports)
        return [n for n in nodes if self.is_up(n) or self.state_of(n) is not NodeState.REMOVED]

    def kept(self) -> list[tuple[str, Kept]]:
        """Return each kept replica with its node, by the last report of a node that is down."""
        return [(node, kept) for node in self.keepers() for kept in self.kept_on(node)]

    def kept_on(self, node: str) -> list[Kept]:
        """Return a node's kept replicas. One that is down may have missed a rename."""
        reports = self.reports[node].wastebasket
        return [with_present_name(each.kept, self.catalogue) for each in reports]

    def primaries_of(self, volume: VolumeEntry) -> list[str]:
        """Return the nodes that report serving a volume."""
        replicas = volume.named_replicas
        return primaries_among({each.node: self.report_of(volume.name, each) for each in replicas})

    def serving_reports(self, volume: VolumeEntry) -> dict[str, ReplicaReport]:
        """Return the reports of `primaries_of`, by their nodes."""
        reports = {each.node: self.report_of(volume.name, each) for each in volume.named_replicas}
        return {node: found for node in primaries_among(reports) if (found := reports[node])}

    @cached_property
    def _files(self) -> Mapping[str, list[tuple[VolumeEntry, PlacedReplica]]]:
        """By node: the catalogue's replicas that take space in its directories."""
        files: dict[str, list[tuple[VolumeEntry, PlacedReplica]]] = {}
        for volume in (*self.catalogue.volumes.values(), *self.catalogue.strays.values()):
            for replica in self._replicas_taking_space(volume):
                if replica.folder:
                    files.setdefault(replica.node, []).append((volume, replica))
        return files

    def files_on(self, node: str, disk: DiskReport) -> list[tuple[VolumeEntry, PlacedReplica]]:
        """Return the replicas that take space on a disk's filesystem."""
        disks = self.reports[node].disks
        folders = {each.path for each in disks if each.filesystem == disk.filesystem}
        files = self._files.get(node, [])
        return [each for each in files if each[1].folder in folders] if folders else files

    def _replicas_taking_space(self, volume: VolumeEntry) -> list[PlacedReplica]:
        """Return the replicas that a volume needs, and the others that their nodes still hold.

        An entry may name a former replica for ever. Once its node has put it into the wastebasket,
        the capacity that the node reports accounts for it.
        """
        if volume.is_deleted or volume.id in self.catalogue.strays:
            return [each for each in volume.named_replicas if self._is_held(volume.name, each)]
        replicas = list(volume.placed)
        if volume.relocation is not None:
            replicas.append(volume.relocation.newcomer)
        retired = (each.replica for each in volume.retired)
        return replicas + [each for each in retired if self._is_held(volume.name, each)]

    def _is_held(self, name: str, replica: PlacedReplica) -> bool:
        """Return whether the last report of a replica's node lists it, however old that is."""
        return self.last_report_of(name, replica) is not None

    def disks_of(self, node: str) -> tuple[DiskReport, ...]:
        if (report := self.reports.get(node)) is None:
            return ()
        return report.disks or (DiskReport(report.backings, capacity_bytes=report.capacity_bytes),)

    def disk_at(self, node: str, path: str) -> DiskReport | None:
        return next((each for each in self.disks_of(node) if each.path == path), None)

    @cached_property
    def _commitments(self) -> dict[tuple[str, int], Commitment]:
        """The results of `commitment_of` so far, by node and filesystem."""
        return {}

    def commitment_of(self, node: str, disk: DiskReport) -> Commitment:
        """Return what the catalogue's replicas ask of a disk's filesystem."""
        key = (node, disk.filesystem)
        if key not in self._commitments:
            files = self.files_on(node, disk)
            self._commitments[key] = Commitment(
                sum(volume.size_bytes for volume, _replica in files),
                sum(volume.size_bytes for volume, _replica in files if is_preallocated(volume)),
                sum(self._incoming_bytes(*each) for each in files) if disk.is_thin else 0,
            )
        return self._commitments[key]

    def _incoming_bytes(self, volume: VolumeEntry, replica: PlacedReplica) -> int:
        """Return what a replica has yet to get by a copy, or by its preallocation."""
        if volume.is_deleted or any(each.replica == replica for each in volume.retired):
            return 0
        if volume.creation is None and not self._whole_reports(volume):
            return 0  # it is stopped or lost, so nothing is copied
        report = self.last_report_of(volume.name, replica)
        usage = None if report is None else report.space.usage
        if report is not None and report.is_whole and volume.creation is None:
            is_allocating = usage is not None and is_preallocated(volume)
            if not is_allocating:
                return 0
        disk = self.disk_at(replica.node, replica.folder)
        if disk is not None and self.shares_blocks(volume, replica.node, disk):
            return (
                0 if report and report.is_whole else self.brought_bytes(volume, replica.node, disk)
            )
        return max(0, self.data_bytes(volume) - (usage.allocated_bytes if usage else 0))

    def _whole_reports(self, volume: VolumeEntry) -> list[ReplicaReport]:
        """Return the last reports of the replicas that have all the volume's data."""
        reports = (self.last_report_of(volume.name, each) for each in volume.replicas)
        return [each for each in reports if each is not None and each.is_whole]

    def shares_blocks(self, volume: VolumeEntry, node: str, disk: DiskReport) -> bool:
        """Return whether a clone that is being created would share its source's blocks there."""
        is_clone = volume.creation is not None and volume.creation.is_local
        origin = self.catalogue.named(volume.source_name) if is_clone else None
        if origin is None or is_preallocated(volume) or is_preallocated(origin):
            return False
        replica = next((each for each in origin.replicas if each.node == node), None)
        theirs = None if replica is None else self.disk_at(node, replica.folder)
        return theirs is not None and disk.can_share and theirs.filesystem == disk.filesystem

    def brought_bytes(self, volume: VolumeEntry, node: str, disk: DiskReport) -> int:
        """Return the space that a new replica takes on this disk once it is filled."""
        if not self.shares_blocks(volume, node, disk):
            return self.data_bytes(volume)
        # It needs blocks of its own for those that the source has changed since the snapshot.
        report = self.reports[node].replicas.get(volume.source_name)
        usage = None if report is None else report.space.usage
        return volume.size_bytes if usage is None else min(volume.size_bytes, usage.snapshots_bytes)

    def data_bytes(self, volume: VolumeEntry) -> int:
        """Return what a new replica takes once it is filled. If that is unknown, it is the size."""
        if is_preallocated(volume):
            return volume.size_bytes
        origin: VolumeEntry | None = volume
        if volume.creation is not None:
            if not volume.creation.source:
                return 0
            # A clone keeps its `source`, even when it is later restored from a backup.
            is_copy = volume.creation.source == volume.source
            origin = self.catalogue.named(volume.source_name) if is_copy else None
        if origin is None:
            return volume.size_bytes
        usages = [each.space.usage for each in self._whole_reports(origin) if each.space.usage]
        # A snapshot may have data that its volume has trimmed since.
        counts_snapshots = origin is not volume
        known = (each.allocated_bytes + each.snapshots_bytes * counts_snapshots for each in usages)
        return min(volume.size_bytes, max(known, default=volume.size_bytes))

    def unpromised_bytes(self, node: str, disk: DiskReport) -> int:
        """Return how much more a disk's filesystem may promise, or the excess as a negative."""
        commitment = self.commitment_of(node, disk)
        # The ratio does not multiply the space that is preallocated.
        thin_bytes = disk.capacity_bytes - commitment.preallocated_bytes
        limit_bytes = commitment.preallocated_bytes + int(thin_bytes * disk.overcommit)
        return limit_bytes - commitment.promised_bytes

    def is_overcommitted(self, node: str, disk: DiskReport) -> bool:
        """Return whether a thin disk would overflow if all its replicas were full."""
        return disk.is_thin and self.commitment_of(node, disk).promised_bytes > disk.capacity_bytes

    def has_free_space(
        self, node: str, disk: DiskReport, brought_bytes: int, share: float = FREE_SHARE_MIN
    ) -> bool:
        """Return whether `share` of a disk stays free after its running copies and this data.

        Without over-commit, the promises alone guarantee the space.
        """
        if disk.overcommit <= 1:
            return True
        left_bytes = disk.free_bytes - self.commitment_of(node, disk).incoming_bytes - brought_bytes
        return left_bytes >= share * disk.total_bytes

    def takes_replicas(self, node: str, disk: DiskReport) -> bool:
        return disk.state == disk_marks.OK and self.drain_of(node, disk.path) is None

    def room_on(self, node: str, disk: DiskReport) -> int:
        """Return the size of the largest blank replica that a disk takes."""
        if not (self.takes_replicas(node, disk) and self.has_free_space(node, disk, 0)):
            return 0
        return max(0, self.unpromised_bytes(node, disk))

    def best_disk(self, node: str) -> DiskReport:
        """Return the disk with the most room, of a node that has reported."""
        disks = self.disks_of(node)
        return max(disks, key=lambda d: (self.room_on(node, d), self.takes_replicas(node, d)))

    def room_bytes(self, node: str) -> int:
        """Return the size of the largest new replica that fits on a node."""
        return max((self.room_on(node, each) for each in self.disks_of(node)), default=0)
