"""The Identity service, and what the other two can do."""

from __future__ import annotations

import repl
from repl.csi import protocol
from repl.csi.cluster import DRIVER_NAME, Cluster
from repl.csi.protocol import Fields, Message
from repl.messages.errors import DaemonUnreachable


class Identity:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def get_plugin_info(self, _request: Message) -> Fields:
        return {"name": DRIVER_NAME, "vendor_version": repl.__version__}

    def get_plugin_capabilities(self, _request: Message) -> Fields:
        services: list[Fields] = [{"service": {"type": each}} for each in protocol.PluginService]
        expansion = {"volume_expansion": {"type": protocol.EXPANSION_ONLINE}}
        return {"capabilities": [*services, expansion]}

    def probe(self, _request: Message) -> Fields:
        """Report "not ready" without the daemon. An error would make the sidecars exit."""
        try:
            self._cluster.client.version()
        except DaemonUnreachable:
            return {"ready": {"value": False}}
        return {"ready": {"value": True}}

    def controller_get_capabilities(self, _request: Message) -> Fields:
        return {"capabilities": [{"rpc": {"type": each}} for each in protocol.ControllerRpc]}

    def node_get_capabilities(self, _request: Message) -> Fields:
        return {"capabilities": [{"rpc": {"type": each}} for each in protocol.NodeRpc]}
