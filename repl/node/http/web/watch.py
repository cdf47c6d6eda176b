"""The volumes whose views are open in a browser, and the queries that keep those views current.

A volume's status comes from the node that its clients use, which may be another one. Nothing is
asked about a volume while no page shows it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from repl.api import copies
from repl.api.commands import BackupList, JsonObject, SettingsShow, SnapshotList
from repl.api.declaration import Command
from repl.api.schema import UsageStatus, VolumeStatus
from repl.messages.errors import NoSuchThing, ReplError
from repl.node.http.web import volume as volume_view
from repl.node.http.web.history import KEPT_S, History
from repl.node.http.web.reading import Reading, State

#: Shorter than the time between two updates, so that each has a new status.
STATUS_PAUSE_S: Final = 0.5
#: A list is also read again as soon as the status shows that it has changed.
SNAPSHOTS_PAUSE_S: Final = 30.0
BACKUPS_PAUSE_S: Final = 300.0
SETTINGS_PAUSE_S: Final = 5.0
USAGE_PAUSE_S: Final = 10.0
#: The usage on a node that takes longer to answer is unknown.
USAGE_TIMEOUT_S: Final = 3.0
#: How long a new page waits for each first answer, so that a quick one needs no placeholder.
FIRST_ANSWER_S: Final = 0.15
#: More than there can be open pages.
WATCHES_MAX: Final = 64


class Replicas(Protocol):
    """The way to a volume's replicas, on this node or on others. The queries raise ReplError."""

    @property
    def node(self) -> str:
        """The name of this node."""

    def can_ask(self, node: str) -> bool: ...

    def nodes_of(self, name: str) -> Sequence[str]:
        """Return the nodes to ask about a volume, the best first."""

    async def status(self, node: str, name: str) -> VolumeStatus: ...

    async def run(self, node: str, command: Command, name: str) -> JsonObject: ...


class _Answer(NamedTuple):
    node: str
    status: VolumeStatus


class Watch:
    """The view of one volume, which all pages share."""

    def __init__(self, name: str, replicas: Replicas, backups_turn: asyncio.Lock) -> None:
        self._name = name
        self._replicas = replicas
        self._backups_turn = backups_turn
        self._last: _Answer | None = None
        self._remote_history = History()
        self._status = Reading(self._read_status, STATUS_PAUSE_S)
        self._snapshots = Reading(self._read_snapshots, SNAPSHOTS_PAUSE_S)
        self._backups = Reading(self._read_backups, BACKUPS_PAUSE_S)
        self._settings = Reading(self._read_settings, SETTINGS_PAUSE_S)
        self._usage = Reading(self._read_usage, USAGE_PAUSE_S)
        #: When a page last asked, on the monotonic clock.
        self.used_s = time.monotonic()

    @property
    def node(self) -> str:
        """The node whose status is shown; "" until one has answered."""
        return self._last.node if self._last else ""

    @property
    def remote_history(self) -> History | None:
        """The points of the charts, if another node counts the requests."""
        return None if self.node == self._replicas.node else self._remote_history

    def parts(self) -> dict[str, Reading]:
        return {
            "status": self._status,
            "usage": self._usage,
            "snapshots": self._snapshots,
            "backups": self._backups,
            "settings": self._settings,
        }

    def renew(self) -> None:
        """Begin the queries that are due. While no node gives a status, ask for nothing else."""
        self.used_s = time.monotonic()
        self._status.renew()
        self._renew_lists()

    async def open(self) -> None:
        """Like `renew`, and wait briefly for the answers."""
        self.renew()
        await self._status.wait(FIRST_ANSWER_S)
        self._renew_lists()
        await self._snapshots.wait(FIRST_ANSWER_S)

    def close(self) -> None:
        for reading in self.parts().values():
            reading.close()

    def _renew_lists(self) -> None:
        if self._last is None or self._status.state is not State.CURRENT:
            return
        node, status = self._last
        snapshots = status.get("snapshots")
        backup = status.get("backup")
        holders = snapshots and (snapshots["lacking_here"], snapshots["lacking_there"])
        newest = snapshots and (snapshots["count"], snapshots["newest_s"])
        self._snapshots.renew((node, newest, holders))
        self._backups.renew((status.get("volume_id"), backup and backup["last_id"]))
        self._settings.renew(node)
        self._usage.renew(self._nodes_with_replicas())

    async def _read_status(self) -> JsonObject:
        return await self._from_first_node(self._status_on)

    async def _status_on(self, node: str) -> JsonObject:
        status = await self._replicas.status(node, self._name)
        if node != self.node:
            self._remote_history = History()
        if node != self._replicas.node:
            self._remote_history.sample([status], round(time.monotonic(), 2))
        self._last = _Answer(node, status)
        return volume_view.details_of(node, status)

    async def _read_snapshots(self) -> JsonObject:
        return await self._list(SnapshotList(), volume_view.snapshots_of)

    async def _read_backups(self) -> JsonObject:
        volume_id = self._last.status.get("volume_id", "") if self._last else ""
        describe = partial(volume_view.backups_of, volume_id=volume_id)
        # Each listing starts a process and reads a store, so the pages get one at a time.
        async with self._backups_turn:
            return await self._list(BackupList(), describe)

    async def _read_settings(self) -> JsonObject:
        return await self._list(SettingsShow(), volume_view.settings_of)

    async def _read_usage(self) -> JsonObject:
        nodes = self._nodes_with_replicas()
        usages = await asyncio.gather(*map(self._usage_on, nodes))
        return volume_view.usage_of(dict(zip(nodes, usages, strict=True)))

    def _nodes_with_replicas(self) -> list[str]:
        assert self._last is not None, "`_renew_lists` waits for a status"
        node, status = self._last
        linked = [peer["name"] for peer in copies.links(status)]
        nodes = [node, *linked, copies.unlinked(status)]
        return [each for each in nodes if each and self._replicas.can_ask(each)]

    async def _usage_on(self, node: str) -> UsageStatus | None:
        try:
            async with asyncio.timeout(USAGE_TIMEOUT_S):
                status = await self._replicas.status(node, self._name)
        except (ReplError, TimeoutError):
            return None
        return status.get("usage")

    async def _list(
        self, command: Command, describe: Callable[[JsonObject], JsonObject]
    ) -> JsonObject:
        async def ask(node: str) -> JsonObject:
            return describe(await self._replicas.run(node, command, self._name))

        return await self._from_first_node(ask)

    async def _from_first_node(self, ask: Callable[[str], Awaitable[JsonObject]]) -> JsonObject:
        """Return the first answer, with its `node`. If there is none, raise the first error."""
        errors = []
        for node in self._replicas.nodes_of(self._name):
            try:
                return await ask(node) | {"node": node}
            except ReplError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        what = f"{self._replicas.node} knows no volume {self._name}."
        raise NoSuchThing(what, "it may have been deleted or renamed")


class Watches:
    """The watches of one node. Each is kept for a while after its last page has closed."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._backups_turn = asyncio.Lock()
        self._watches: dict[str, Watch] = {}

    def of(self, name: str) -> Watch:
        if name not in self._watches:
            if len(self._watches) >= WATCHES_MAX:
                oldest = min(self._watches, key=lambda each: self._watches[each].used_s)
                self._watches.pop(oldest).close()
            self._watches[name] = Watch(name, self._replicas, self._backups_turn)
        return self._watches[name]

    def forget_unused(self) -> None:
        for name, watch in list(self._watches.items()):
            if watch.used_s < time.monotonic() - KEPT_S:
                self._watches.pop(name).close()

    def close(self) -> None:
        for watch in self._watches.values():
            watch.close()
