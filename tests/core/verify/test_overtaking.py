"""A reservation that has overtaken writes keeps its range to itself until it is released."""

from __future__ import annotations

from repl.core.replication.range_locks import Reservation
from tests.core.pair_of_cores import BLOCK, EXTENT, Pair, data, established_pair


def overtake(pair: Pair, offset: int, grants: list[int]) -> Reservation:
    """Reserve a block that a write holds, and have the reservation granted."""
    writes = pair.alpha.volume.parts.writes
    reservation = Reservation(offset, BLOCK, lambda: grants.append(offset))
    writes.locks.reserve(reservation)
    assert not grants
    writes.locks.overtake(reservation)
    assert grants == [offset]
    return reservation


def test_an_earlier_queued_write_waits_although_its_range_becomes_free() -> None:
    pair = established_pair()
    pair.cut()
    first = pair.alpha.write(0, data(1))
    second = pair.alpha.write(0, data(2))
    pair.run()
    grants: list[int] = []
    reservation = overtake(pair, 0, grants)
    pair.connect()
    pair.run()
    assert pair.alpha.replies == [first] and grants == [0]
    pair.alpha.volume.parts.writes.locks.release(reservation)
    pair.run()
    assert pair.alpha.replies == [first, second]


def test_a_write_that_gets_its_intent_slot_still_waits() -> None:
    pair = established_pair()
    writes = pair.alpha.volume.parts.writes
    pair.alpha.volume.state.intents.limit = 1
    pair.alpha.write(0, data(1))
    pair.run()
    write = pair.alpha.write(3 * EXTENT, data(2))
    assert writes.slots.waiting
    reservation = overtake(pair, 3 * EXTENT, [])
    pair.run()
    assert not writes.slots.waiting and not writes.drained
    assert ("disk", write) not in pair.alpha.events
    writes.locks.release(reservation)
    pair.run()
    assert write in pair.alpha.replies
