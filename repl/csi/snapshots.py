"""The Controller service's calls on snapshots. The id of one is VOL@NAME."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from grpc import StatusCode

from repl.api.commands import SnapshotCreate, SnapshotDelete
from repl.api.schema import SnapshotEntry
from repl.api.snapshots import doubt_of
from repl.csi import arguments
from repl.csi.calls import CallFailed, Turns, invalid, unless
from repl.csi.cluster import Cluster
from repl.csi.protocol import Fields, Message
from repl.messages.errors import ReplError

#: With the name of a new volume: the snapshot that exists while that volume is cloned.
CLONE_PREFIX: Final = "clone-for:"
#: So many volumes are asked for their snapshots at a time.
QUERIES_MAX: Final = 8


def is_ordered(snapshot: SnapshotEntry) -> bool:
    """Return whether a person or the orchestrator has asked for this very snapshot."""
    return snapshot["kind"] == "operator" and not snapshot["name"].startswith(CLONE_PREFIX)


class Snapshots:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Cluster, turns: Turns) -> None:
        self._cluster = cluster
        self._turns = turns

    def create_snapshot(self, request: Message) -> Fields:
        arguments.require(request, "source_volume_id", "name")
        if unknown := arguments.without_kubernetes(request.parameters):
            raise invalid(f"{min(unknown)!r} is no parameter: a snapshot has none.")
        volume, name = request.source_volume_id, arguments.own_name(request.name)
        with self._turns.at(f"@{name}"), self._turns.at(volume):
            self._cluster.volume(volume)
            if name not in self._cluster.snapshots(volume):
                if twins := [each for each in self._of_all() if each.endswith(f"@{name}")]:
                    raise CallFailed(StatusCode.ALREADY_EXISTS, f"{twins[0]} has that name.")
                with unless("SNAPSHOT_EXISTS"):
                    reply = self._cluster.client.run(SnapshotCreate(name=name), volume)
                    if doubt := doubt_of(self._cluster.client, volume, reply):
                        logging.getLogger("repl.csi").warning("Not frozen: %r", doubt)
            if (taken := self._of(volume).get(f"{volume}@{name}")) is None:
                raise CallFailed(StatusCode.UNAVAILABLE, f"{volume} does not list {name} yet.")
        return taken

    def delete_snapshot(self, request: Message) -> Fields:
        arguments.require(request, "snapshot_id")
        volume, _, name = request.snapshot_id.partition("@")
        with self._turns.at(volume):
            if name and self._cluster.find(volume) is not None:
                with unless("NO_SUCH_SNAPSHOT"):
                    self._cluster.client.run(SnapshotDelete(name=name), volume)
        return {}

    def list_snapshots(self, request: Message) -> Fields:
        wanted: str = request.snapshot_id
        if not (wanted or request.source_volume_id):
            return arguments.page_of(self._of_all(), request)
        volume = request.source_volume_id or wanted.partition("@")[0]
        found = {} if self._cluster.find(volume) is None else self._of(volume)
        return arguments.page_of({k: v for k, v in found.items() if wanted in ("", k)}, request)

    def _of(self, volume: str) -> dict[str, Fields]:
        """Return a volume's snapshots by their ids."""
        return {
            f"{volume}@{name}": {
                "snapshot": {
                    "snapshot_id": f"{volume}@{name}",
                    "source_volume_id": volume,
                    "size_bytes": each["size_bytes"],
                    "creation_time": {"seconds": each["made_at_s"]},
                    "ready_to_use": not each["damaged"],
                }
            }
            for name, each in self._cluster.snapshots(volume).items()
            if not name.startswith(CLONE_PREFIX)
        }

    def _of_all(self) -> dict[str, Fields]:
        """Return the snapshots of all volumes that are served. A lost one must stop no other."""

        def of(volume: str) -> dict[str, Fields]:
            try:
                return self._of(volume)
            except ReplError:
                return {}

        _nodes, volumes, _stale = self._cluster.read()
        with ThreadPoolExecutor(QUERIES_MAX) as pool:
            lists = pool.map(of, [name for name, each in volumes.items() if each["primary"]])
        return {key: entry for each in lists for key, entry in each.items()}
