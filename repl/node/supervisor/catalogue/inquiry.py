"""Asking the nodes of a volume directly, where a report in etcd is not good enough."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Final, Protocol

from repl.api.cluster_commands import KeptInventory
from repl.api.commands import JsonObject, SnapshotList
from repl.api.declaration import Command
from repl.api.schema import VolumeStatus
from repl.cluster.catalogue.model import encoding, wastebasket
from repl.cluster.catalogue.model.entries import Catalogue, NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.recovery.kept_copies import Inventories, Inventory
from repl.cluster.catalogue.requests.answers import Answer, Answers
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue import reporting
from repl.node.supervisor.remote.remote_nodes import RemoteNodes

ANSWER_TIMEOUT_S: Final = 4.0
#: A node measures its snapshots before it lists them.
LISTING_TIMEOUT_S: Final = 30.0
#: For this long, a primary's own answer counts for more than the reports in etcd.
RECENT_S: Final = 5.0


class Local(Protocol):
    """This node's own answers. Both raise ReplError."""

    async def volume_here(self, name: str) -> VolumeStatus: ...

    async def run_here(self, command: Command, name: str, caller_fd: int | None) -> JsonObject: ...


class Inquiry:
    """Questions and commands for any node, this one included. It needs no etcd."""

    def __init__(self, node: str, local: Local, remote: RemoteNodes) -> None:
        self._node, self._local, self._remote = node, local, remote
        #: By the id of a volume's entry: the last node that answered as its primary, and when.
        self._primaries: dict[int, tuple[str, float]] = {}

    def recent_primary(self, volume: VolumeEntry) -> str:
        """Return the node that has just answered as the volume's primary, or ""."""
        node, answered_s = self._primaries.get(volume.id, ("", 0.0))
        return node if time.monotonic() - answered_s < RECENT_S else ""

    async def run(
        self,
        node: str,
        command: Command,
        volume: str = "",
        timeout_s: float | None = None,
        caller_fd: int | None = None,
    ) -> JsonObject:
        """Run a command on a node. Raises ReplError."""
        if node == self._node:
            return await self._local.run_here(command, volume, caller_fd)
        return await self._remote.run(node, command, volume, timeout_s, caller_fd)

    async def answers(self, volume: VolumeEntry, nodes: Iterable[str] | None = None) -> Answers:
        """Ask these nodes, or else those of its replicas and its newcomer, about a volume."""
        asked = list([each.node for each in volume.placed] if nodes is None else nodes)
        found = await asyncio.gather(*(self._answer(volume, node) for node in asked))
        for node, answer in zip(asked, found, strict=True):
            if answer is not None and answer.takes_writes:
                self._primaries[volume.id] = node, time.monotonic()
            elif node == self.recent_primary(volume):
                del self._primaries[volume.id]
        return dict(zip(asked, found, strict=True))

    async def _answer(self, volume: VolumeEntry, node: str) -> Answer | None:
        """Ask by the volume's name, and then by its former ones, which the node may still use."""
        formers = sorted(volume.former_names, key=lambda each: -each.until_s)
        names = [each.name for each in formers]
        # The node may get from the former name to the new one between two questions.
        for name in (volume.name, *names, volume.name) if names else (volume.name,):
            answer = await self._answer_by_name(volume, node, name)
            if answer is None or answer.report is not None:
                return answer
        return Answer()

    async def _answer_by_name(self, volume: VolumeEntry, node: str, name: str) -> Answer | None:
        try:
            if node == self._node:
                status = await self._local.volume_here(name)
            else:
                status = await self._remote.volume(node, name, ANSWER_TIMEOUT_S)
        except ReplError as error:
            return Answer() if error.code == "NO_SUCH_VOLUME" else None
        return reporting.answer_of(status, node, volume)

    async def inventories(self, view: ClusterView, name: str) -> Inventories:
        """Ask each node that is up, and can tell, what it keeps of the volumes with this name."""
        older = view.older_than_0_5(view.reports)
        asked = [node for node in view.keepers() if view.is_up(node) and node not in older]
        found = await asyncio.gather(*(self._inventory(node, name) for node in asked))
        return dict(zip(asked, found, strict=True))

    async def confirms(self, catalogue: Catalogue) -> bool:
        """Return whether each other node answers, and has no replica that this catalogue lacks."""
        nodes = (each for each in catalogue.nodes.values() if each.state is not NodeState.REMOVED)
        asked = [each.name for each in nodes if each.name != self._node]
        found = await asyncio.gather(*(self._inventory(node, "") for node in asked))
        return all(each and wastebasket.knows_each(catalogue, each.held) for each in found)

    async def _inventory(self, node: str, name: str) -> Inventory | None:
        with contextlib.suppress(ReplError, encoding.Unreadable):
            reply = await self.run(node, KeptInventory(name=name), "", ANSWER_TIMEOUT_S)
            return encoding.decode(Inventory, reply["found"])
        return None

    async def snapshots(
        self, volume: VolumeEntry, node: str, timeout_s: float = LISTING_TIMEOUT_S
    ) -> JsonObject | None:
        """Return a node's list of the volume's snapshots; None if it does not give one."""
        with contextlib.suppress(ReplError):
            listing = await self.run(node, SnapshotList(), volume.name, timeout_s)
            if int(listing["volume_id"], 16) in (0, volume.volume_id) or not volume.volume_id:
                return listing
        return None
