"""Which node the web page asks about a volume, and how it reaches that node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected, is_forwarding, read_volume
from repl.cluster.catalogue.model.reports import ClusterView
from repl.messages.errors import NoSuchThing
from repl.node.supervisor.remote.remote_nodes import RemoteNodes


@dataclass(frozen=True, slots=True)
class PageReplicas:
    """Implements `repl.node.http.web.watch.Replicas`."""

    node: str
    #: Returns the status that a volume's worker last pushed; None without a replica here.
    last_status: Callable[[str], VolumeStatus | None]
    run_here: Callable[[Command, str, None], Awaitable[JsonObject]]
    remote_nodes: RemoteNodes
    #: Returns this node's copy of the catalogue and the reports. None without a `[cluster]` table.
    cluster: Callable[[], ClusterView] | None

    def can_ask(self, node: str) -> bool:
        """Return False for a peer outside the cluster, which would refuse the call."""
        if node == self.node:
            return True
        return self.cluster is not None and node in self.cluster().catalogue.nodes

    def nodes_of(self, name: str) -> list[str]:
        """Return the node that has the volume's clients, and then those that can stand in."""
        return list(filter(self.can_ask, self._ranked_nodes(name)))

    def _ranked_nodes(self, name: str) -> list[str]:
        own = self.last_status(name)
        reports = self._reports_of_others(name)
        serving = [node for node, is_serving in reports.items() if is_serving]
        if own is None:
            entry = self.cluster().catalogue.named(name) if self.cluster else None
            placed = [node for node in entry.nodes if node != self.node] if entry else []
            return list(dict.fromkeys([*serving, *reports, *placed]))
        if own["role"] == "primary" or (is_forwarding(own) and own["clients"]):
            return [self.node]
        for peer in own["peers"]:
            if is_connected(peer):
                return [peer["name"], self.node] if peer["role"] == "primary" else [self.node]
        # If the link has failed, a call would only wait for its timeout.
        tries_no_link = own["problem"] is not None or bool(own.get("cut_by"))
        return [*serving, self.node] if tries_no_link else [self.node]

    async def status(self, node: str, name: str) -> VolumeStatus:
        if node != self.node:
            return read_volume(await self.remote_nodes.volume(node, name))
        if (own := self.last_status(name)) is None:
            raise NoSuchThing(f"{node} has no volume {name} any longer.")
        return own

    async def run(self, node: str, command: Command, name: str) -> JsonObject:
        if node == self.node:
            return await self.run_here(command, name, None)
        return await self.remote_nodes.run(node, command, name)

    def _reports_of_others(self, name: str) -> dict[str, bool]:
        """Return whether each other node that is up and reports the volume serves it.

        Unlike the catalogue, the reports also name the volumes of the nodes' files.
        """
        if self.cluster is None:
            return {}
        view = self.cluster()
        if (entry := view.catalogue.named(name)) is not None:
            # By the replicas' ids, because a node may still run an earlier volume of this name.
            found = {each.node: view.report_of(name, each) for each in entry.named_replicas}
            return {n: each.is_serving for n, each in found.items() if each and n != self.node}
        return {
            node: report.replicas[name].is_serving
            for node, report in view.reports.items()
            if node != self.node and name in report.replicas and view.is_up(node)
        }
