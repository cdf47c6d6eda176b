"""What each node publishes of itself, and the cluster as one node sees it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from repl.catalogue.entries import Catalogue, NodeState, Replica, Trouble, VolumeEntry
from repl.catalogue.wastebasket import Kept

#: A node counts as down when its heartbeat has not changed for this long.
DOWN_AFTER_S: Final = 10.0
#: After this long, which is three heartbeats, its report no longer shows that a volume is healthy.
LATE_AFTER_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """The state of one volume on one node."""

    name: str
    #: `Replica.id`, or 0 for a volume of the node's files.
    replica_id: int = 0
    #: The counter of the entry that is in effect.
    counter: int = 0
    size_bytes: int = 0
    volume_id: int = 0
    peer: str = ""
    #: True for the primary of a standby too.
    is_serving: bool = False
    is_in_sync: bool = False
    has_failed: bool = False
    #: Blocks of it or of its snapshots are damaged or in doubt, so another replica may be better.
    has_damage: bool = False
    is_failover_paused: bool = False
    #: The health: `ok`, `degraded` or `critical`, and its reason.
    level: str = "critical"
    sentence: str = ""
    #: The next step of its worst finding.
    next: str = ""
    #: The state of its services, or "" without any.
    services: str = ""
    #: What uses it apart from its services, or "".
    user: str = ""
    #: The node that has it attached, or "".
    holder: str = ""
    #: On the node that stays in a move: `waiting`, `copying`, `done` or `cancelled`.
    move: str = ""
    #: The share of a running resync or move that is done, in percent.
    percent: int | None = None
    #: The keys that take effect at its next start.
    pending: tuple[str, ...] = ()
    trouble: Trouble | None = None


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
    #: Why it neither expires nor yields its room. None if it does.
    trouble: Trouble | None = None


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The state of one node."""

    version: str = ""
    #: `[cluster] backings`, and the bytes there that are free, that the catalogue's files hold,
    #: or that the wastebasket would yield.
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


def primaries_among(reports: Mapping[str, ReplicaReport | None]) -> list[str]:
    """Return the nodes that serve. A report is outdated if it is in sync with a serving peer."""
    found = {node: each for node, each in reports.items() if each and each.is_serving}
    current = [node for node, each in found.items() if not (each.is_in_sync and each.peer in found)]
    return current or list(found)[:1]


@dataclass(frozen=True)
class View:
    """The catalogue, the last reports, and for how long each node's heartbeat has stood still."""

    catalogue: Catalogue
    reports: Mapping[str, NodeReport]
    silent_s: Mapping[str, float]

    def is_up(self, node: str) -> bool:
        """Return whether the node's report is current."""
        return node in self.reports and self.silent_s.get(node, DOWN_AFTER_S) < DOWN_AFTER_S

    def state_of(self, node: str) -> NodeState:
        entry = self.catalogue.nodes.get(node)
        return NodeState.ACTIVE if entry is None else entry.state

    def report_of(self, name: str, replica: Replica) -> ReplicaReport | None:
        """Return the current state of a replica; None if its node is down or does not have it."""
        found = self.reports[replica.node].replicas.get(name) if self.is_up(replica.node) else None
        return found if found is not None and found.replica_id == replica.id else None

    def are_upgraded(self, nodes: Iterable[str]) -> bool:
        """Return whether each of these nodes has reported a release after 0.3."""
        return all(node in self.reports and self.reports[node].keep_s is not None for node in nodes)

    def keepers(self) -> list[str]:
        """Return the nodes whose wastebaskets count: all but those that are removed and down."""
        nodes = sorted(self.reports)
        return [n for n in nodes if self.is_up(n) or self.state_of(n) is not NodeState.REMOVED]

    def kept(self) -> list[tuple[str, Kept]]:
        """Return each kept replica with its node, by the last report of a node that is down."""
        reports = [(node, self.reports[node]) for node in self.keepers()]
        return [(node, each.kept) for node, report in reports for each in report.wastebasket]

    def primaries_of(self, volume: VolumeEntry) -> list[str]:
        """Return the nodes that report serving a volume."""
        replicas = volume.named_replicas
        return primaries_among({each.node: self.report_of(volume.name, each) for each in replicas})

    @cached_property
    def promised_bytes(self) -> Mapping[str, int]:
        """By node: the size of the catalogue's files there, when they are full."""
        promised: dict[str, int] = {}
        for volume in self.catalogue.volumes.values():
            kept = [each.replica for each in volume.retired]
            for replica in kept if volume.is_deleted else (*volume.placed, *kept):
                if not replica.is_device:
                    promised[replica.node] = promised.get(replica.node, 0) + volume.size_bytes
        return promised

    def room_bytes(self, node: str) -> int:
        """Return the size of the largest new replica that fits on a node."""
        capacity_bytes = self.reports[node].capacity_bytes if node in self.reports else 0
        return max(0, capacity_bytes - self.promised_bytes.get(node, 0))
