"""Deleting the temporary snapshots that a killed `export` or an unattended `clone` has left."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Protocol

from repl.api.commands import SnapshotDelete, SnapshotList
from repl.api.images import is_temporary
from repl.api.replicas import is_follower
from repl.api.schema import VolumeStatus
from repl.cluster.catalogue.model.entries import Catalogue
from repl.messages.errors import ReplError
from repl.node.supervisor.workers.worker_process import WorkerProcess

LOOK_S = 10.0
#: The time that a command has to begin reading its snapshot. `snapshot_after` may take a minute.
GRACE_S = 120.0


class CatalogueCopy(Protocol):
    """The catalogue as this node knows it, and whether etcd has answered lately."""

    catalogue: Catalogue

    @property
    def is_fresh(self) -> bool: ...


@dataclass(slots=True)
class _Seen:
    """The last listing of one volume."""

    #: The number of its snapshots and the time of the newest, as its status had them.
    summary: tuple[int, int | None] = (0, None)
    #: By name: when the next attempt to delete a temporary snapshot is due.
    due_s: dict[str, float] = field(default_factory=dict)


class TemporarySnapshots:
    """The temporary snapshots of all volumes on this node. A worker keeps one that is open."""

    def __init__(self, names: Collection[str], worker_of: Callable[[str], WorkerProcess]) -> None:
        self._names = names
        self._worker_of = worker_of
        #: The supervisor sets this: whether a creation may still copy the snapshot with this id.
        self.may_be_copied: Callable[[str], bool] = lambda _snapshot_id: False
        self._seen: dict[str, _Seen] = {}

    async def follow(self) -> None:
        """Look at the volumes regularly, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            await self.look()

    async def look(self) -> None:
        """Delete what is due. A volume is asked only if its snapshots have changed, or one is."""
        self._seen = {name: self._seen.get(name, _Seen()) for name in self._names}
        for name, seen in self._seen.items():
            if name in self._names:
                with contextlib.suppress(ReplError):  # the next look tries again
                    await self._look_at(self._worker_of(name), seen)

    async def _look_at(self, worker: WorkerProcess, seen: _Seen) -> None:
        status = worker.last_volume()
        if not (found := status.get("snapshots")) or not _is_responsible(status):
            return
        summary = found["count"], found["newest_s"]
        now_s = time.monotonic()
        if summary == seen.summary and all(now_s < each for each in seen.due_s.values()):
            return
        listing = await worker.run(SnapshotList())
        ids = {
            each["name"]: each["id"]
            for each in listing["snapshots"]
            if is_temporary(each["name"], listing["volume_id"])
        }
        seen.summary = summary
        seen.due_s = {name: seen.due_s.get(name, now_s + GRACE_S) for name in ids}
        for name in [name for name, due_s in seen.due_s.items() if due_s <= now_s]:
            seen.due_s[name] = now_s + GRACE_S
            if not self.may_be_copied(ids[name]):
                await worker.run(SnapshotDelete(name=name))


def may_be_copied(copy: CatalogueCopy, snapshot_id: str) -> bool:
    """Return False only if etcd has lately shown that no creation copies this snapshot."""
    creations = (each.creation for each in copy.catalogue.live)
    return not copy.is_fresh or any(each and each.source_id == snapshot_id for each in creations)


def _is_responsible(status: VolumeStatus) -> bool:
    """Return whether this node is primary, or knows of no primary. It then sees all readers."""
    if status["role"] == "primary":
        return True
    return not is_follower(status) and all(peer["role"] != "primary" for peer in status["peers"])
