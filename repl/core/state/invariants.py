"""Assertions of the replication rules that can be checked outside the code that keeps them.

Each runs just before the disk, a client or a peer comes to depend on the rule. They stay enabled in
production: a violation ends the worker before it does harm, and the next worker starts from the
stored state. They have no side effects.

The sync-first, peer-loss, join and promotion-set rules depend on a procedure's own state, so
`Generations` asserts those. All rules are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from repl.core.handshake.hello import Hello
from repl.core.model.lineage import within
from repl.core.model.outbox import Outbox
from repl.core.model.record import VolumeRecord


def record_may_follow(stored: VolumeRecord, next_record: VolumeRecord) -> None:
    """Assert that the next record keeps the size, and the generation's members and primary."""
    is_shrunk = next_record.size_bytes < stored.size_bytes
    assert stored.size_is_open or not is_shrunk, "a replica whose size is fixed would shrink"
    if not stored.lineage:
        return
    old = stored.generation
    for entry in next_record.lineage:
        if entry.id == old.id:
            same = entry.named == old.named and entry.primary == old.primary
            assert same, f"constant-set rule: generation {old.id:x} changed its set or primary"


def map_covers(record: VolumeRecord, peer: str, theirs: Hello) -> None:
    """Assert that the peer's dirty bitmap covers all that it lacks (the bitmap-base rule)."""
    known = record.peer(peer)
    if theirs.fresh:
        assert known.is_copy_resumable, f"resume rule: changes were not marked for {peer}"
        return
    shown = theirs.lineage[0].id
    covered = known.node_id == theirs.node_id and within(
        record.lineage, shown, known.base_from, known.base_to
    )
    assert covered or shown == record.generation.id, f"bitmap-base rule: {peer} is too old"


def replies_may_leave(box: Outbox, stored: VolumeRecord) -> None:
    """Assert that clients get replies only if the stored record shows a consistent primary."""
    if not box.replies:
        return
    serves = stored.is_primary and stored.lineage[0].primary == stored.node_id
    assert serves, "the ordering law: a reply before the role is stored"
    assert not stored.inconsistent, "the ordering law: a reply from an inconsistent replica"
    assert not stored.generation.former, "provisional rule: the former member may be primary"
