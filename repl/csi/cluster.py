"""The cluster as the driver's own node sees it. Each method raises ReplError or CallFailed."""

from __future__ import annotations

from typing import Any, Final

from grpc import StatusCode

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import SnapshotList
from repl.api.schema import HolderStatus, SnapshotEntry
from repl.api.status import read_volume
from repl.csi.calls import CallFailed
from repl.csi.protocol import Fields
from repl.messages import pvc

DRIVER_NAME: Final = pvc.DRIVER_NAME
#: Every node has this segment of the topology, and a volume needs no other.
ANYWHERE: Final = {pvc.MEMBER_KEY: "true"}
#: The segment by which a new volume learns the node of its first pod.
NODE_KEY: Final = f"{DRIVER_NAME}/node"

#: An element of `volumes` or `nodes` in the result of `list`.
Listed = dict[str, Any]


class Cluster:
    """Queries of the catalogue and of volumes on any node."""

    def __init__(self, client: Client) -> None:
        self.client = client

    def read(self) -> tuple[dict[str, Listed], dict[str, Listed], str]:
        """Return the nodes and the catalogue's volumes by name, and why they may be outdated."""
        found = self.client.run(ClusterList())
        nodes = {each["name"]: each for each in found["nodes"]}
        volumes = {each["name"]: each for each in found["volumes"] if each["id"]}
        return nodes, volumes, found["stale"]

    def find(self, name: str) -> Listed | None:
        """Return a volume, or None if it certainly does not exist."""
        _nodes, volumes, stale = self.read()
        if name not in volumes and stale:
            raise CallFailed(StatusCode.UNAVAILABLE, f"The catalogue cannot be read: {stale}.")
        return volumes.get(name)

    def volume(self, name: str) -> Listed:
        """Return a volume that must exist."""
        if (found := self.find(name)) is None:
            raise CallFailed(StatusCode.NOT_FOUND, f"The cluster has no volume {name!r}.")
        return found

    def holder(self, name: str) -> HolderStatus | None:
        """Return the volume's holder. Unlike that in the list, it is current."""
        return read_volume(self.client.volume(name)).get("holder")

    def size_bytes(self, name: str) -> int:
        """Return the volume's current size."""
        return read_volume(self.client.volume(name))["size_bytes"]

    def snapshots(self, name: str) -> dict[str, SnapshotEntry]:
        """Return the volume's snapshots by name."""
        return {each["name"]: each for each in self.client.run(SnapshotList(), name)["snapshots"]}

    def default_replicas(self) -> int:
        """Return how many replicas a volume gets whose StorageClass does not say."""
        return int(self.client.run(ClusterList()).get("default_replicas", 2))

    def own_node(self) -> str:
        """Return the name of the daemon's node."""
        return str(self.client.run(ClusterList())["node"])


def replica_count(volume: Listed) -> int:
    """Return how many replicas a volume is to have."""
    replicas = volume.get("replicas")
    return int(replicas["wanted"]) if replicas else 2


def condition_of(volume: Listed) -> Fields:
    """Return a volume's health as a VolumeCondition."""
    if volume["level"] == "ok":
        which = "all three" if replica_count(volume) == 3 else "both"
        return {"abnormal": False, "message": volume["why"] or f"{which} replicas are in sync"}
    return {"abnormal": True, "message": f"{volume['level']}: {volume['why']}"}
