"""The standing notice: what a node must know of its peer before it takes that peer's data."""

from __future__ import annotations

from typing import Final

from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.core.model.states import AGREED
from repl.core.state.volume_state import Peer, VolumeState

#: The first version of the peer protocol that carries notices.
NOTICES_SINCE: Final = 3


def set_standing(volume: VolumeState, text: str) -> None:
    """Take the supervisor's text. If it is new, send it ahead of any later write."""
    assert len(text) <= NOTICE_CHARACTERS_MAX
    if text != volume.standing_notice:
        volume.standing_notice = text
        for peer in volume.peers_and_extra():
            if peer.phase in AGREED:
                send_standing(peer, is_peer_primary=peer.status.role == "primary")


def send_standing(peer: Peer, *, is_peer_primary: bool) -> None:
    """Send the standing notice, unless the peer is the one whose data counts."""
    volume = peer.volume
    assert peer.their_hello is not None
    may_be_source = volume.is_primary or not is_peer_primary
    if volume.standing_notice and may_be_source and peer.their_hello.protocol >= NOTICES_SINCE:
        peer.send_status({"notice": volume.standing_notice})
