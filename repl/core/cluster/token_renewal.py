"""Renewal of the contact token while a connected pair replicates writes.

A contact token is a random number that both nodes store at a handshake. It distinguishes a node
from a restored image of that node. A connection can last for months. Without renewal, a snapshot
taken during that time would show the current token, and its missing writes would go unnoticed.

The node with the lower id, the maker, creates the tokens. The steps are those of the handshake, so
a crash between any two of them leaves a token in common:

1. The maker stores (new, old) and sends the new token.
2. The peer stores the new token and confirms it.
3. The maker forgets the old token.

Both messages are optional fields of a STATUS frame. A peer that ignores them never confirms, and
the old token stays valid.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from repl.core.cluster import identity
from repl.core.model.states import Phase
from repl.core.wire import Fields

if TYPE_CHECKING:
    from repl.core.state.peer import Session

#: The shortest time between two renewals. Each costs three metadata commits for the pair.
RENEWAL_INTERVAL_S = 2.0
#: Phases in which a token is accepted. The maker sends one as soon as it is established, when the
#: peer may still be storing the end of the resync.
_TAKING: Final = frozenset({Phase.ESTABLISHED, Phase.JOINING, Phase.TARGET})


class TokenRenewal:
    """The renewals of one connection."""

    def __init__(self, session: Session) -> None:
        self._session = session
        #: The count of numbered frames, sent plus applied, at the last renewal.
        self._frames = 0
        self._due_s = 0.0
        #: The token that the peer has not confirmed yet, or 0.
        self._offered = 0

    def tick(self) -> None:
        """Start a renewal if this node is the maker and data was replicated since the last one."""
        session, volume = self._session, self._session.volume
        if not session.settled or not self._is_maker or self._offered or volume.failed:
            return
        frames = session.sent_seq + session.receiver.applied_seq
        known = volume.facts.peer(session.name)
        if frames == self._frames or volume.now < self._due_s or len(known.tokens) != 1:
            return
        self._frames, self._due_s = frames, volume.now + RENEWAL_INTERVAL_S
        self._offered = volume.random_id()
        volume.change_peer(replace(known, tokens=(self._offered, *known.tokens)))
        self._send_when_stored("token", self._offered)

    def on_status(self, fields: Fields) -> None:
        """Store a token that the maker offers, or finish the renewal that the peer confirms."""
        session, volume = self._session, self._session.volume
        if fields.has("token") and session.phase in _TAKING and not self._is_maker:
            token = fields.number("token")
            volume.change_peer(replace(volume.facts.peer(session.name), tokens=(token,)))
            self._send_when_stored("token_stored", token)
        if fields.has("token_stored") and 0 < fields.number("token_stored") == self._offered:
            self._offered = 0
            identity.trust_newest_only(session)

    @property
    def _is_maker(self) -> bool:
        return self._session.volume.facts.node_id < self._session.node_id

    def _send_when_stored(self, key: str, token: int) -> None:
        session = self._session
        send = session.on_this_connection(lambda: session.send_status({key: token}))
        session.volume.commits.request(send)
