"""Rewinding a diverged replica to the last generation that it shares with its peer.

The rewind changes only the volume record and the bitmaps, in memory. The caller must have
established that this node is the one to rewind, and must commit the record together with the
bitmaps. No data is touched. The next handshake sees this replica as an ancestor of the peer's, and
the resync starts only after a further commit.
"""

from __future__ import annotations

from repl.core.membership.roles import Roles
from repl.core.model import lineage
from repl.core.model.lineage import Generation
from repl.core.state.volume_state import Peer


def discard_unacknowledged(peer: Peer, roles: Roles) -> None:
    """Discard diverged generations that acknowledged no write, and step down.

    The handshake orders this (`Action.YIELD`) without an operator. If a write was acknowledged
    during the handshake, the connection is dropped instead, so that the nodes decide again.
    """
    volume = peer.volume
    ancestor = _fork_point(peer)
    if lineage.answered_since(volume.record.lineage, ancestor.id):
        peer.drop("a write was answered during the handshake: it begins anew")
        return
    rewind(peer)
    volume.emit("FORK_DISCARDED")
    roles.step_down(f"it acknowledged no write by itself; the replica on {peer.name} is kept")


def rewind(peer: Peer) -> None:
    """Rewind the lineage to the common ancestor and mark the replica inconsistent, in memory.

    Every block that this node may have changed since the fork goes into the resync bitmap. If the
    dirty bitmap's base does not cover the ancestor, that is the whole volume.
    """
    volume = peer.volume
    mine, theirs = volume.record, peer.their_hello
    assert theirs is not None
    ancestor = _fork_point(peer)
    known = mine.peer(peer.name)
    remaining = volume.maps.remaining
    remaining.merge(volume.maps.dirty[peer.name])
    peer.mark_intents_in(remaining, hot=True)
    if not lineage.within(mine.lineage, ancestor.id, known.base_from, known.base_to):
        remaining.mark_all()
    index = [entry.id for entry in mine.lineage].index(ancestor.id)
    volume.change_record(volume.record.rewind(mine.lineage[index:], theirs.lineage[0].id))


def _fork_point(peer: Peer) -> Generation:
    assert peer.their_hello is not None
    ancestor = lineage.common_ancestor(peer.volume.record.lineage, peer.their_hello.lineage)
    assert ancestor is not None, "a fork has a point where it began"
    return ancestor
