"""Checks that go ahead of the writes which wait for the end of a resync.

A write keeps its range until every member has it. If a member was away, that is when its resync has
ended. But the resync may wait for a check of that range, to repair a block that it cannot read.

**The overtaking rule.** During such a resync, a check begins as soon as its piece stands still:
each admitted write to it is on the local disk, and only waits for replicas that it was not sent to.
No further write to the piece is admitted until the check ends. A waiting write counts as missed, so
`Source.target_has` keeps the target from supplying its blocks.
"""

from __future__ import annotations

from repl.core.model.write import Stage
from repl.core.replication.range_locks import Reservation
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import VolumeState
from repl.core.verify.pieces import Pieces


def begin_checks(
    volume: VolumeState, writes: ClientWrites, paired: list[Pieces], alone: Pieces
) -> None:
    """Begin those of the `paired` checks that the overtaking rule allows.

    A check of this replica `alone` keeps its place. It would call blocks lost that the target has.
    """
    resynced = [p for p in volume.named() if p.source is not None and not p.is_established]
    if not any(peer.waiting_writes or writes.slots.waiting for peer in resynced):
        return
    for checks in paired:
        for reservation in checks.reservations:
            if reservation.is_granted or not _stands_still(volume, writes, reservation):
                continue
            others = [other for each in (*paired, alone) for other in each.reservations]
            if not any(other.is_granted and reservation.overlaps(other) for other in others):
                writes.locks.overtake(reservation)


def _stands_still(volume: VolumeState, writes: ClientWrites, reservation: Reservation) -> bool:
    if any(reservation.overlaps(trim) for trim in writes.trims.in_survey.values()):
        return False
    for write in writes.in_flight.values():
        if reservation.overlaps(write):
            lacking = [peer for peer in volume.named() if write in peer.waiting_writes]
            if write.stage is Stage.UNSENT or write.waiting > len(lacking):
                return False
    return True
