"""Counting the dropouts of each volume's other replicas, from the statuses of the workers.

The counts are kept in memory. They outlive a worker and a change of roles, but not the daemon.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

from repl.api import copies
from repl.api.replicas import other_replicas
from repl.api.schema import DropoutStatus, PeerStatus, VolumeStatus
from repl.api.status import has_diverged, is_connected, is_in_charge, is_peer_in_sync
from repl.cluster.catalogue.model.entries import Catalogue, NodeState
from repl.cluster.catalogue.placement.dropouts import History, Presence
from repl.link.paths import Path

#: A replica without a connection is lost after this much silence, if the primary has continued
#: without it. A deliberate reconnection takes less.
LEFT_OUT_SILENT_S: Final = 2.0
#: The same if no write has needed it yet.
SILENT_S: Final = 5.0
#: This node is in contact with the voters if etcd has answered within this time.
POLLED_S: Final = 3.0
#: The link problems that an operator has caused on the other node.
_REQUESTED: Final = ("LINK_DISABLED", "LINK_PEER_STOPPED")


class Cluster(Protocol):
    """What this node knows of the others. Its `Copy` of the catalogue implements it."""

    catalogue: Catalogue

    def running_nodes(self, within_s: float) -> set[str] | None: ...


@dataclass(slots=True)
class _Replica:
    history: History = field(default_factory=History)
    is_reported: bool = False
    #: The network path of its last connection, if it has several.
    path: Path | None = None


@dataclass(slots=True)
class _Volume:
    #: The other replicas, by node.
    replicas: dict[str, _Replica] = field(default_factory=dict)
    #: By each node that it should be connected to: whether it is.
    links: dict[str, bool] = field(default_factory=dict)
    is_in_charge: bool = False


def presence_of(volume: VolumeStatus, peer: PeerStatus) -> Presence:
    """Return what a volume's status says of one of its other replicas."""
    problem = peer.get("link_problem")
    is_refused_on_request = problem is not None and problem["code"] in _REQUESTED
    if peer.get("stopped") or volume.get("cut_by") or is_refused_on_request:
        return Presence.EXCUSED
    if has_diverged(volume) or peer["name"] == copies.unlinked(volume):
        return Presence.EXCUSED
    if is_connected(peer):
        return Presence.IN_SYNC if is_peer_in_sync(peer) else Presence.CATCHING_UP
    replicas = volume.get("replicas")
    is_needed = peer.get("member") or (replicas and replicas["follower"] == peer["name"])
    is_silent = (peer.get("silent_s") or 0.0) >= (SILENT_S if is_needed else LEFT_OUT_SILENT_S)
    return Presence.LOST if is_silent and is_in_charge(volume) else Presence.AWAITED


class Dropouts:
    """The dropouts that one node has seen. `emit` takes a volume's name, a code and a text."""

    def __init__(
        self, node: str, emit: Callable[..., None], now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._node = node
        self._emit = emit
        self._now_s = now_s
        self._volumes: defaultdict[str, _Volume] = defaultdict(_Volume)
        self._cluster: Cluster | None = None
        self._drained: set[str] = set()
        #: Returns a connection's network path, by its peer and its other end.
        self.find_path: Callable[[str, str], Path | None] = lambda _peer, _remote: None

    def follow(self, cluster: Cluster) -> None:
        """Use the catalogue, which tells of drains and of the contact with other nodes."""
        self._cluster = cluster

    def on_status(self, status: VolumeStatus) -> None:
        """Take a worker's status. Call it whenever that may have changed."""
        self._follow_drains()
        volume = self._volumes[status["name"]]
        # A primary that was cut off and replaced has seen its own absence, not that of the others.
        has_lost_role = volume.is_in_charge and not is_in_charge(status)
        volume.is_in_charge = is_in_charge(status)
        if has_lost_role or status["problem"] is not None or status["disk_state"] == "diskless":
            volume.links = {}
            for node in volume.replicas:
                self._observe(status["name"], node, Presence.EXCUSED)
            return
        peers = {each["name"]: each for each in other_replicas(status)}
        volume.replicas = {node: volume.replicas.get(node) or _Replica() for node in peers}
        presences = {
            node: Presence.EXCUSED if node in self._drained else presence_of(status, peer)
            for node, peer in peers.items()
        }
        expected = [node for node in peers if presences[node] is not Presence.EXCUSED]
        volume.links = {node: is_connected(peers[node]) for node in expected}
        self._follow_paths(volume, status)
        for node, presence in presences.items():
            self._observe(status["name"], node, presence)

    def status(self, name: str) -> list[DropoutStatus]:
        """Return `dropouts` of a volume's status."""
        self._follow_drains()
        return [
            {
                "node": node,
                "seen_by": self._node,
                "count": series.dropouts,
                "unusable_s": round(series.unusable_s, 1),
                "was_cut_off": replica.history.was_cut_off(self._now_s()),
            }
            for node, replica in self._volumes[name].replicas.items()
            if (series := replica.history.series(self._now_s())) is not None
        ]

    def forget(self, name: str) -> None:
        """Forget the dropouts of a volume's replicas."""
        self._volumes.pop(name, None)

    def _follow_paths(self, volume: _Volume, status: VolumeStatus) -> None:
        for each in status.get("connections", ()):
            if each["kind"] == "replication" and volume.links.get(each["peer"]):
                replica = volume.replicas[each["peer"]]
                path = self.find_path(each["peer"], each["remote"])
                if path and replica.path and path is not replica.path:
                    replica.history.on_other_path()
                replica.path = path

    def _observe(self, name: str, node: str, presence: Presence) -> None:
        replica = self._volumes[name].replicas[node]
        now_s = self._now_s()
        reaches_others = presence is Presence.LOST and self._reaches_others(node)
        replica.history.observe(now_s, presence, reaches_others=reaches_others)
        series = replica.history.series(now_s)
        if series is not None and not replica.is_reported:
            text = f"{node} has dropped out {series.dropouts} times within a day"
            self._emit(name, "REPLICA_UNSTABLE", text, peer=node, count=series.dropouts)
        replica.is_reported = series is not None

    def _reaches_others(self, lost: str) -> bool:
        """Return False if the fault may be this node's: it has lost etcd, or all its links."""
        if self._cluster is None:
            return True
        running = self._cluster.running_nodes(POLLED_S)
        if running is None:
            return False
        # etcd may be on another network than the replication.
        unreached = set[str]()
        for volume in self._volumes.values():
            if any(volume.links.values()):
                return True
            unreached |= volume.links.keys()
        return running.isdisjoint(unreached - {lost})

    def _follow_drains(self) -> None:
        """Note the drained nodes, and forget the dropouts of one that an operator has resumed."""
        nodes = self._cluster.catalogue.nodes if self._cluster is not None else {}
        drained = {name for name, each in nodes.items() if each.state is not NodeState.ACTIVE}
        for node in self._drained - drained:
            for volume in self._volumes.values():
                volume.replicas.pop(node, None)
        self._drained = drained
