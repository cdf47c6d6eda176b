"""Whether a replica that a move has left over can be removed."""

from __future__ import annotations

from collections.abc import Container

from repl.core.model.lineage import Origin
from repl.core.model.record import VolumeRecord


def is_dispensable(record: VolumeRecord, generations: Container[int]) -> bool:
    """Return whether the volume has every acknowledged write that this retired replica holds.

    `generations` are the ids in the serving primary's lineage at the retirement. A lineage names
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
