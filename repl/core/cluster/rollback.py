"""Rolling a diverged replica back to the last generation that it shares with its peer.

The rollback changes only the volume record and the bitmaps, in memory. The caller must have
established that this node is the one to roll back, and must commit the record together with the
bitmaps. No data is touched. The next handshake sees this replica as an ancestor of the peer's, and
the resync starts only after a further commit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model import lineage

if TYPE_CHECKING:
    from repl.core.model.lineage import Generation
    from repl.core.state.peer import Session


def give_up_unanswered(session: Session) -> None:
    """Discard diverged generations that acknowledged no write, and step down.

    The handshake orders this (`Action.YIELD`) without an operator. If a write was acknowledged
    during the handshake, the connection is dropped instead, so that the nodes decide again.
    """
    volume = session.volume
    ancestor = _fork_point(session)
    if lineage.answered_since(volume.facts.lineage, ancestor.id):
        session.drop("a write was answered during the handshake: it begins anew")
        return
    take_back(session)
    reason = f"it answered nothing under its own; the copy of {session.name} goes on"
    volume.tell("FORK_DISCARDED", f"{volume.node} gives up a generation: {reason}")
    volume.roles.step_down(reason)


def take_back(session: Session) -> None:
    """Roll the lineage back to the common ancestor and mark the replica inconsistent, in memory.

    Every block that this node may have changed since the fork goes into the resync bitmap. If the
    dirty bitmap's base does not cover the ancestor, that is the whole volume.
    """
    volume = session.volume
    mine, theirs = volume.facts, session.their_hello
    assert theirs is not None
    ancestor = _fork_point(session)
    record = mine.peer(session.name)
    remaining = volume.maps.remaining
    remaining.merge(volume.maps.dirty[session.name])
    volume.intents.mark_all_in(remaining)
    if not lineage.within(mine.lineage, ancestor.id, record.base_from, record.base_to):
        remaining.mark_all()
    index = [entry.id for entry in mine.lineage].index(ancestor.id)
    volume.change_facts(
        lineage=mine.lineage[index:],
        inconsistent=True,
        source_generation=theirs.lineage[0].id,
    )


def _fork_point(session: Session) -> Generation:
    assert session.their_hello is not None
    ancestor = lineage.common_ancestor(session.volume.facts.lineage, session.their_hello.lineage)
    assert ancestor is not None, "a fork has a point where it began"
    return ancestor
