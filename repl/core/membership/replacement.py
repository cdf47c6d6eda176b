"""Handling of a peer that returns blank: its disk is new, or was not mounted at boot.

The peer's former replica may have acknowledged writes after contact was lost. The blank replica
cannot know that, so its consent is no evidence. A secondary therefore does not accept the blank
replica until an operator has confirmed that the former one is gone.

The secondary refuses the connection and records nothing about it. If the former disk comes back,
the two nodes resync by their dirty bitmaps as if nothing had happened.
"""

from __future__ import annotations

from typing import Final

from repl.core.handshake.decision import AWAITED, SOURCE_ACTIONS, Decision
from repl.core.handshake.hello import Hello
from repl.core.membership import identity
from repl.core.state.volume_state import Peer
from repl.core.wire import Type

#: The code of the GOODBYE frame with which the blank replica is refused.
REFUSAL_CODE: Final = "REPLICA_REPLACED"


def former_may_be_newer(peer: Peer) -> bool:
    """Whether the replica on record for this peer may hold acknowledged writes that ours lacks."""
    volume = peer.volume
    return not volume.is_primary and peer.node_id in identity.possibly_newer(volume.record)


def needs_confirmation(peer: Peer, theirs: Hello, decision: Decision) -> bool:
    """Whether acting on this decision would forget a former replica that may be newer than ours."""
    known = peer.volume.record.peer(peer.name)
    # The same id without a generation is normal until the peer has confirmed storing its first.
    lost_history = theirs.node_id != known.node_id or (theirs.fresh and bool(known.base_from))
    overwrites_peer = decision.action in SOURCE_ACTIONS or decision.action in AWAITED
    # Discarding some other replica of that node says nothing about the one on record.
    given_up = theirs.discarded_id == known.node_id
    return lost_history and overwrites_peer and not given_up and former_may_be_newer(peer)


def awaits_confirmation(peer: Peer) -> bool:
    """Whether the peer's last connection was refused by this rule, and the reason still holds."""
    return peer.absence.shows_replacement and former_may_be_newer(peer)


def refuse(peer: Peer) -> None:
    """Close the connection and tell the peer why. Emit an event the first time only."""
    volume = peer.volume
    if not peer.absence.shows_replacement:
        peer.absence.shows_replacement = True
        told = peer.reason("peer-replaced")
        volume.emit("PEER_REFUSED", told, peer=peer.name, rule="replica-replaced")
    peer.drop("its replica was replaced, and no operator has confirmed that")
    sentence = peer.reason("goodbye-replaced").why
    peer.send_control(Type.GOODBYE, {"code": REFUSAL_CODE, "sentence": sentence})


def end_refusal(peer: Peer) -> bool:
    """Record that the peer's hello needs no confirmation. Return whether its last one did."""
    was_refused, peer.absence.shows_replacement = peer.absence.shows_replacement, False
    return was_refused
