"""A replica that its volume has left: what it holds, and how it becomes a new volume."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from repl.core.model.lineage import LINEAGE_KEPT, Generation, Line, Origin
from repl.core.model.record import VolumeRecord

#: An `Ancestry` is renewed once the volume has so many newer generations.
RENEWAL_AGE: Final = LINEAGE_KEPT // 8


@dataclass(frozen=True, slots=True)
class Ancestry:
    """The ids of a generation and of one of its descendants. That fact outlasts pruning."""

    ancestor: int
    descendant: int


def with_ancestor(generations: tuple[int, ...], known: Ancestry | None) -> tuple[int, ...]:
    """Return the ids of a lineage, with the known ancestor if the lineage has its descendant."""
    if known is None or known.descendant not in generations:
        return generations
    return (*generations, known.ancestor)


def renewed_ancestry(
    record: VolumeRecord, generations: tuple[int, ...], known: Ancestry | None
) -> Ancestry | None:
    """Return what links a retired replica to a recent generation, or `known` if that suffices.

    `generations` are the ids in the serving primary's lineage, newest first.
    """
    reached, recent = with_ancestor(generations, known), generations[:RENEWAL_AGE]
    common = next((entry.id for entry in record.lineage if entry.id in reached), None)
    if common is None or common in with_ancestor(recent, known):
        return known
    # A rewind or a forced promotion may still remove the newest generation.
    return Ancestry(common, generations[1])


def is_dispensable(record: VolumeRecord, generations: Container[int]) -> bool:
    """Return whether the volume has every acknowledged write that this retired replica holds.

    `generations` are the ids in the serving primary's lineage. A lineage names
    only generations whose writes its replica holds, so only the newer ones here matter. If pruning
    has left no generation in common, nothing is provable, and the result is False.
    """
    for age, entry in enumerate(record.lineage):
        if entry.id in generations:
            return True
        # Only the record of a generation's primary has the mark.
        if entry.answered or entry.primary not in (0, record.node_id):
            return False
        older = record.lineage[age + 1 : age + 2]
        has_gap = entry.counter != (older[0].counter if older else 0) + 1
        # The mark of a pruned generation lives on in its successor. A forced promotion drops it.
        if has_gap and (entry.origin is Origin.DATA_LOST or not older):
            return False
    return True


def whole_generations(record: VolumeRecord, boot_id: str) -> tuple[int, ...] | None:
    """Return the generations of which a stopped replica has every acknowledged write.

    Returns None if it is no whole image: it is blank, or a resync to it has not ended.
    """
    if record.fresh or (record.inconsistent and record.source_generation):
        return None
    return tuple(each.id for each in record.lineage[record.open(boot_id, ()).lacking :])


def as_new_volume(
    record: VolumeRecord, volume_id: int, first_id: int, now_s: int, *, may_follow: bool = True
) -> VolumeRecord:
    """Return the record of a new volume with this replica's data, snapshots and digests.

    It has no history and knows no peer, so no other replica of the old volume can join it. An
    unfinished rollback goes on, and a standby stays one if it `may_follow`. Its line names the old
    one as its parent.
    """
    me, old = record.node_id, record.lineage[0] if record.lineage else None
    rollback_to, standby = (old.rollback_to, old.standby) if old else (0, "")
    if not may_follow:
        standby = ""
    line = Line(volume_id, record.line.id, record.line.root)
    first = Generation(
        1, first_id, me, (me,), True, Origin.ADOPTED, now_s, "", rollback_to, standby, line=line
    )
    new = VolumeRecord(me, record.size_bytes, clean=record.clean, boot_id=record.boot_id)
    new = new.with_snapshots(record.snapshots_id, record.snapshots_serial, record.snapshots_length)
    new = new.with_guarded(record.guarded).with_condemned(record.condemned)
    new = new.with_overflow(record.has_overflowed).with_bare_damage(record.has_bare_damage)
    return new.with_digests(record.digests_id, record.digests_serial).create(volume_id, first)
