"""The laws of design §5 and §6 that can be looked at from outside the code that keeps them.

Each is an assertion where something is about to rest on it: on the disk, at a client, at a peer.
They stay on in production, where a broken one ends the worker before harm is done; the next one
begins with what is stored. What only a procedure can know, G3 to G6, is asserted in `changes.py`.
Decides nothing, changes nothing.
"""

from __future__ import annotations

from repl.core.facts import Facts
from repl.core.hello import Hello
from repl.core.lineage import within
from repl.core.outbox import Outbox


def record_may_follow(stored: Facts, next_record: Facts) -> None:
    """Assert what holds between a record on the disk and the one that is to replace it."""
    if not stored.lineage:
        return
    old = stored.generation
    for entry in next_record.lineage:
        if entry.id == old.id:
            same = entry.members == old.members and entry.primary == old.primary
            assert same, f"G1: generation {old.id:x} changed its set or its primary"


def map_covers(facts: Facts, peer: str, theirs: Hello) -> None:
    """Assert that a copy by the peer's dirty map alone brings all that its copy lacks (G7)."""
    shown, known = theirs.lineage[0].id, facts.peer(peer)
    covered = known.node_id == theirs.node_id and within(
        facts.lineage, shown, known.base_from, known.base_to
    )
    assert covered or shown == facts.generation.id, f"G7: {peer}'s map does not reach back so far"


def replies_may_leave(box: Outbox, stored: Facts) -> None:
    """Assert what a client's answer rests on: the stored record says that this node serves."""
    if not box.replies:
        return
    serves = stored.is_primary and stored.lineage[0].primary == stored.node_id
    assert serves, "the ordering law: an answer before the role is stored"
    assert not stored.inconsistent, "the ordering law: an answer from half a copy"
