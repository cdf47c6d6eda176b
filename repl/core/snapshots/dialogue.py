"""What this node and one other node have told each other of their snapshots, in SNAPSHOTS."""

from __future__ import annotations

from repl.core.snapshots.listing import SnapshotListing
from repl.core.state.volume_state import Peer
from repl.core.wire import Type


class Dialogue:
    """The last listing in each direction, and the free space for snapshots that came with it."""

    def __init__(self) -> None:
        #: The other node's last listing. It may be from an earlier connection.
        self.listing = SnapshotListing()
        #: The other node's free space for snapshots.
        self.room_bytes = 0
        #: The number of the connection that has brought `listing`.
        self._heard_on = 0
        #: The connection, the listing and the free space that the other node was last told.
        self._told = (0, SnapshotListing(), 0)

    def is_current(self, peer: Peer | None) -> bool:
        """Return whether `listing` is from the present connection to this node."""
        return peer is not None and self._heard_on == peer.connection_number

    def hear(self, peer: Peer, listing: SnapshotListing) -> None:
        """Keep a listing that has just arrived."""
        self.listing = listing
        self._heard_on = peer.connection_number

    def tell(self, peer: Peer, listing: SnapshotListing, room_bytes: int) -> None:
        """Send what has changed since the last time on this connection."""
        told = (peer.connection_number, listing, room_bytes)
        if told != self._told:
            body = {} if told[:2] == self._told[:2] else listing.to_json()
            peer.send_control(Type.SNAPSHOTS, body | {"room_bytes": room_bytes})
        self._told = told

    def take_over(self, former: Dialogue, peer: Peer) -> None:
        """Go on with what `former` has heard from a node, because that has changed places."""
        self.listing = former.listing if former.is_current(peer) else SnapshotListing()
        self.room_bytes = former.room_bytes
        self._heard_on = former._heard_on
        former._heard_on = 0
