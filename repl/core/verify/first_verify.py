"""The verify that follows a creation from two seeds, which no comparison has preceded.

It is an ordinary run that heals. It is due until a verify of the whole volume has ended, so it
needs no stored state of its own. An operator's run takes its place, and an operator's stop ends it.

Of the clones for which a node leads, one at a time is read, at a limited rate.
"""

from __future__ import annotations

from typing import Final

from repl.core.model.lineage import Origin
from repl.core.model.record import VolumeRecord
from repl.core.model.verify_results import Results, RunState, VerifyRun

RATE_BYTES_PER_S: Final = 128 << 20


def is_due(record: VolumeRecord, results: Results, *, lacks_a_replica: bool) -> bool:
    """Return whether the leader is to begin the run now."""
    if not record.seed_id or record.fresh or results.verified_s:
        return False
    if record.lineage[-1].origin is not Origin.FIRST_CONTACT:
        return False  # the other replicas were compared by their full resyncs
    last = results.run
    if last is None:
        return True
    # A run that has left the third replica out is repeated when that is in sync.
    awaits_third = lacks_a_replica and is_first_verify(record, last)
    return last.state is RunState.FINISHED and not awaits_third


def new_run(record: VolumeRecord, now_s: int) -> VerifyRun:
    """Return the run. Its id is the volume's, by which every replica recognises it."""
    return VerifyRun(
        id=record.volume_id,
        source_id=0,
        start=0,
        end=record.size_bytes,
        cursor=0,
        is_whole=True,
        by="",
        started_s=now_s,
        rate_bytes_per_s=RATE_BYTES_PER_S,
        heals=True,
    )


def is_first_verify(record: VolumeRecord, run: VerifyRun) -> bool:
    return run.id == record.volume_id
