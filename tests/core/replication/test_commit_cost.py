"""What a commit costs in the steady state: syncs, metadata commits and round trips to the peer."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.core.pair_of_cores import BLOCK, Pair, data, established_pair


def round_trips(pair: Pair, *ops: str) -> int:
    """Run until alpha has replied to `ops`. Return how often it had to hear from beta."""
    trips = 0
    while True:
        pair.alpha.hold_incoming = True
        pair.run()
        pair.alpha.hold_incoming = False
        if set(ops) <= set(pair.alpha.replies):
            return trips
        assert pair.alpha.incoming, "alpha waits for nothing"
        trips += 1
        pair.alpha.step()


def write_then_flush(pair: Pair) -> int:
    return round_trips(pair, pair.alpha.write(0, data(1))) + round_trips(pair, pair.alpha.flush())


def fua(pair: Pair) -> int:
    return round_trips(pair, pair.alpha.write(0, data(1), fua=True))


def eight_fua_writes(pair: Pair) -> int:
    ops = [pair.alpha.write(n * BLOCK, data(1), fua=True) for n in range(8)]
    return round_trips(pair, *ops)


def eight_writes_then_eight_flushes(pair: Pair) -> int:
    trips = round_trips(pair, *(pair.alpha.write(n * BLOCK, data(1)) for n in range(8)))
    pair.alpha.hold_syncs = pair.beta.hold_syncs = True
    flushes = []
    for _ in range(8):
        flushes.append(pair.alpha.flush())
        pair.run()
    assert not set(flushes) & set(pair.alpha.replies)
    pair.alpha.hold_syncs = pair.beta.hold_syncs = False
    return trips + round_trips(pair, *flushes)


def flush_alone(pair: Pair) -> int:
    return round_trips(pair, pair.alpha.flush())


@pytest.mark.parametrize(
    ("commit", "trips", "syncs"),
    [
        (write_then_flush, 1, 1),
        (fua, 1, 1),
        (eight_fua_writes, 1, 1),
        (eight_writes_then_eight_flushes, 2, 1),
        (flush_alone, 0, 0),
    ],
)
def test_cost_of_a_commit(commit: Callable[[Pair], int], trips: int, syncs: int) -> None:
    pair = established_pair()
    for _ in range(3):
        commit(pair)
    for node in pair.nodes:
        node.events.clear()
    assert commit(pair) == trips
    for node in pair.nodes:
        assert node.event_kinds("sync", "commit") == ["sync"] * syncs
        assert node.durable == node.disk


@pytest.mark.parametrize("slow", ["alpha", "beta"])
def test_neither_sync_waits_for_the_other_and_the_reply_waits_for_both(slow: str) -> None:
    pair = established_pair()
    fua(pair)
    node = getattr(pair, slow)
    node.hold_syncs = True
    op = pair.alpha.write(0, data(2), fua=True)
    pair.run()
    assert node.sync is not None and node.other.durable[:BLOCK] == data(2)
    assert op not in pair.alpha.replies


def test_writes_are_not_synced_early_once_the_flushes_have_stopped() -> None:
    pair = established_pair()
    for _ in range(3):
        write_then_flush(pair)
    pair.alpha.events.clear()
    for _ in range(5):
        round_trips(pair, pair.alpha.write(0, data(2)))
    assert pair.alpha.event_kinds("sync") == ["sync"]
