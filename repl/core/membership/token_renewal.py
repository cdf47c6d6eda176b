"""Renewal of the contact token while a connected pair replicates writes.

A contact token is a random number that both nodes store at a handshake. It distinguishes a node
from a restored image of that node. A connection can last for months. Without renewal, a snapshot
taken during that time would show the current token, and its missing writes would go unnoticed.

The node with the lower id, the maker, creates the tokens. The steps are those of the handshake, so
a crash between any two of them leaves a token in common:

1. The maker stores (new, old) and sends the new token.
2. The peer stores the new token and confirms it.
3. The maker forgets the old token.

A resumable copy to a blank replica renews the token too, because it can take days. An image from
that time lacks the client writes that were mirrored since.

Both messages are optional fields of a STATUS frame. A peer that ignores them never confirms, and
the old token stays valid.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from repl.core.model.states import Phase
from repl.core.replication.receiver import Receiver
from repl.core.resync import resuming
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields

#: The shortest time between two renewals. Each costs three metadata commits for the pair.
RENEWAL_INTERVAL_S = 2.0
#: Phases in which a token is accepted. The maker sends one as soon as it is established, when the
#: peer may still be storing the end of the resync.
_TAKING: Final = frozenset({Phase.ESTABLISHED, Phase.JOINING, Phase.TARGET, Phase.SOURCE})
_COPYING: Final = frozenset({Phase.SOURCE, Phase.TARGET})


class TokenRenewal:
    """The renewals of one connection."""

    def __init__(self, peer: Peer, receiver: Receiver) -> None:
        self._receiver = receiver
        self._peer = peer
        #: The count of numbered frames, sent plus applied, at the last renewal.
        self._frames = 0
        self._due_s = 0.0

    def tick(self) -> None:
        """Start a renewal if this node is the maker and data was replicated since the last one."""
        peer, volume = self._peer, self._peer.volume
        is_copying = peer.phase in _COPYING and resuming.is_tracked(peer)
        if not (peer.is_established or is_copying):
            return
        if not self._is_maker or peer.offered_token or volume.failed:
            return
        frames = peer.sent_seq + self._receiver.applied_seq
        known = volume.record.peer(peer.name)
        if frames == self._frames or volume.now < self._due_s or len(known.tokens) != 1:
            return
        self._frames, self._due_s = frames, volume.now + RENEWAL_INTERVAL_S
        peer.offered_token = volume.random_id()
        volume.update_peer(replace(known, tokens=(peer.offered_token, *known.tokens)))
        self._send_when_stored("token", peer.offered_token)

    def on_status(self, fields: Fields) -> None:
        """Store a token that the maker offers, or finish the renewal that the peer confirms."""
        peer, volume = self._peer, self._peer.volume
        if fields.has("token") and peer.phase in _TAKING and not self._is_maker:
            token = fields.number("token")
            volume.update_peer(replace(volume.record.peer(peer.name), tokens=(token,)))
            self._send_when_stored("token_stored", token)
        if fields.has("token_stored") and 0 < fields.number("token_stored") == peer.offered_token:
            peer.offered_token = 0
            peer.trust_newest_only()

    @property
    def _is_maker(self) -> bool:
        return self._peer.volume.record.node_id < self._peer.node_id

    def _send_when_stored(self, key: str, token: int) -> None:
        peer = self._peer
        send = peer.on_this_connection(lambda: peer.send_status({key: token}))
        peer.volume.commits.request(send)
