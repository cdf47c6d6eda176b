"""The fields of growth, which other parts of the core read too."""

from __future__ import annotations

from repl.core.state.volume_state import Peer


class GrowthState:
    """The sizes of a volume other than this replica's own. Only `Growth` changes them."""

    def __init__(self, size_bytes: int) -> None:
        #: The size that clients get. It lags behind the replica's until every member has grown.
        self.served_bytes = size_bytes
        #: The stored size that each peer showed last. A name is no key, because a node that
        #: returns in a later move has another replica.
        self.peer_bytes: dict[Peer, int] = {}

    def size_of(self, peer: Peer) -> int:
        """Return the stored size that the peer showed last; 0 if this process has not met it."""
        return self.peer_bytes.get(peer, 0)
