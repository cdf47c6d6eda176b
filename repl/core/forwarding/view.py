"""What a gateway knows of its node's volume. `Volume.forwarding_view` supplies it."""

from __future__ import annotations

from typing import NamedTuple

from repl.core.model.lineage import Lineage


class GatewayView(NamedTuple):
    """The state of the local volume. Everything from the volume record is as it is stored."""

    #: The node is primary, and is not being demoted or stopped.
    serving: bool
    node_id: int
    volume_id: int
    #: The size that this node's clients get.
    size_bytes: int
    lineage: Lineage
    #: Whether the connected peer has a gateway. None while no peer has sent a hello. False for a
    #: volume without a peer.
    peer_forwards: bool | None

    @property
    def alone(self) -> bool:
        """Whether the in-sync set is this node only."""
        return bool(self.lineage) and self.lineage[0].members == (self.node_id,)
