"""The Controller service's calls that give a volume to a node: they make it the holder.

The primary enforces the hold, so no mistake here lets two nodes write (docs/internals/holder.md).
"""

from __future__ import annotations

import logging

from grpc import StatusCode

from repl.api.commands import Acquire, Release, Switch
from repl.csi import arguments
from repl.csi.calls import CallFailed, Turns
from repl.csi.cluster import Cluster, Listed
from repl.csi.protocol import Fields, Message
from repl.messages.errors import ReplError
from repl.messages.fences import fence_of

_log = logging.getLogger("repl.csi")


class Publishing:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Cluster, turns: Turns) -> None:
        self._cluster = cluster
        self._run = cluster.client.run
        self._turns = turns

    def controller_publish_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "node_id", "volume_capability")
        arguments.filesystem_for([request.volume_capability])
        name, node = request.volume_id, request.node_id
        with self._turns.at(name):
            volume = self._cluster.volume(name)
            nodes, _volumes, stale = self._cluster.read()
            if node not in nodes:
                raise CallFailed(StatusCode.NOT_FOUND, f"The cluster has no node {node!r}.")
            holder = self._cluster.holder(name)
            # The attacher repeats this call for an old attachment whose hold has ended.
            if holder is not None and holder["node"] == fence_of(node):
                text = f"{node} is fenced off {name}, until its attachment is deleted."
                raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
            if not (stale or nodes[node]["up"]):
                raise CallFailed(StatusCode.UNAVAILABLE, f"{node} is down. See replctl list.")
            if holder is not None and holder["node"] != node:
                if stale or nodes.get(holder["node"], {}).get("up"):
                    text = (
                        f"{name} is published on {holder['node']}, which is not known to be down."
                    )
                    raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
                # With its number, this ends no hold that another controller has granted since.
                self._run(Release(node=holder["node"], number=holder["number"]), name)
                _log.warning("%s is not up, and holds %s no longer.", holder["node"], name)
            self._run(Acquire(node=node), name)
            if nodes[node]["state"] == "active":
                self._bring_primary(volume, node)
        return {}

    def _bring_primary(self, volume: Listed, node: str) -> None:
        """Make the pod's node the primary, if it can be. The pod works without that too."""
        in_sync = volume["nodes"] if volume["in_sync"] else []
        if replicas := volume.get("replicas"):
            in_sync = replicas["in_sync"]
        if node in in_sync and node != volume["primary"]:
            try:
                self._run(Switch(to=node), volume["name"])
            except ReplError as error:
                _log.warning("%s keeps its primary: %r", volume["name"], error.lines())

    def controller_unpublish_volume(self, request: Message) -> Fields:
        """After this call no write of the node lands, whether or not the node still runs."""
        arguments.require(request, "volume_id")
        name, node = request.volume_id, request.node_id
        with self._turns.at(name):
            if (volume := self._cluster.find(name)) is None or volume["is_creating"]:
                return {}
            if not node and (holder := self._cluster.holder(name)) is not None:
                node = holder["node"]
            if node:
                # In this order, because a fence can take the place of the hold until that ends.
                left = self._run(Release(node=node), name)["volume"].get("holder")
                # A request without a node is for all nodes, and so for a second holder too.
                if left and (left["node"] == fence_of(node) or not request.node_id):
                    self._run(Release(node=left["node"], number=left["number"]), name)
        return {}
