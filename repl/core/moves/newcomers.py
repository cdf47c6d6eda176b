"""The parts of a move that a handshake and the leaving node play. See docs/internals/moves.md."""

from __future__ import annotations

from typing import Final

from repl.core.handshake.decision import Action, Decision
from repl.core.model.states import Ending, Phase
from repl.core.state.volume_state import Peer
from repl.core.wire import PeerError, Type
from repl.messages.wording.reasons import Reason

#: The codes of the GOODBYE frames to a newcomer that cannot join, and to the node that has left.
REFUSED: Final = "NEWCOMER_REFUSED"
RETIRED: Final = "REPLICA_RETIRED"


def objection(newcomer: Peer, decision: Decision) -> Reason | None:
    """Return why this newcomer is not resynced. Its handshake must never change this replica."""
    volume, theirs = newcomer.volume, newcomer.their_hello
    assert theirs is not None
    if decision.action is Action.REFUSE:
        return decision.cause
    if not theirs.moves:
        return newcomer.reason("cannot-move")
    if theirs.arbiter != volume.arbiter_id:
        return newcomer.reason("newcomer-other-arbiter")
    is_known = any(peer.node_id == theirs.node_id for peer in volume.peers.values())
    is_larger = theirs.size_bytes > volume.size_bytes and not theirs.fresh
    is_resumed = theirs.fresh and decision.action is Action.RESYNC_SOURCE
    # The leaving node has taken over during an earlier swap, which this newcomer now gives up.
    is_rewound = decision.action is Action.AWAIT_YIELD and bool(theirs.lineage[0].former)
    is_overwritten = decision.action is Action.FULL_SOURCE or is_resumed or is_rewound
    if is_known or is_larger or not is_overwritten:
        return newcomer.reason("newcomer-not-blank")
    return None


def refuse(newcomer: Peer, cause: Reason) -> None:
    """Close the newcomer's connection, and tell it why."""
    newcomer.drop(cause.why)
    newcomer.send_control(Type.GOODBYE, {"code": REFUSED, "sentence": cause.why[:500]})


def on_retire(peer: Peer) -> None:
    """Handle RETIRE: store that this node takes nothing over before the next handshake.

    The replica does not become outdated, because the newcomer may never join. Raises `PeerError`.
    """
    volume = peer.volume
    if peer.phase is not Phase.ESTABLISHED or volume.is_primary:
        raise PeerError("RETIRE: this node is not a secondary in sync")
    volume.change_record(volume.record.give_grant(outdated=volume.record.outdated))
    # The primary continues on this word without a claim, so the follower's is no longer enough.
    volume.change_record(volume.record.end_recording())
    volume.commits.request(peer.on_this_connection(lambda: peer.send(Type.RETIRE_STORED)))


def say_retired(left: Peer) -> None:
    """Close the connection that the swap has left open, and tell that node of its successor."""
    why = left.volume.reason("retired", left=left.name).why
    left.volume.outbox.drop.append((left.name, why, Ending.CHOSEN))
    left.send_control(Type.GOODBYE, {"code": RETIRED, "sentence": why})
