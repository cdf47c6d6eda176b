"""A trim changes only what holds data: its holes cost no intent, no dirty bit and no resync."""

from __future__ import annotations

import pytest

from repl.core.model.outbox import WriteKind
from repl.core.model.states import Phase
from repl.core.wire import Type
from tests.core.pair_of_cores import BLOCK, EXTENT, SIZE, Pair, data, established_pair


def trim_all(pair: Pair) -> str:
    op = pair.alpha.write(0, SIZE, kind=WriteKind.TRIM)
    pair.run()
    return op


def pair_with_blocks(*offsets: int) -> Pair:
    """Return a pair whose primary knows from its digests that all other blocks are zeroes."""
    pair = established_pair()
    pair.alpha.volume.coverage.restart(1, is_zeroes=True)
    for offset in offsets:
        pair.alpha.write(offset, data(1))
    pair.advance(5)
    assert not any(node.volume.maps.intents.count for node in pair.nodes)
    return pair


def meet(pair: Pair) -> None:
    pair.connect()
    pair.advance(3)
    assert pair.alpha.peer_state.is_established and pair.equal()
    assert not any(pair.beta.disk)


@pytest.mark.parametrize("offsets", [(), (EXTENT,), (EXTENT, EXTENT + 9 * BLOCK)])
@pytest.mark.parametrize("peer", ["connected", "away", "cut afterwards"])
def test_trim_marks_only_what_held_data(offsets: tuple[int, ...], peer: str) -> None:
    pair = pair_with_blocks(*offsets)
    if peer == "away":
        pair.cut()
    op = trim_all(pair)
    assert (op in pair.alpha.replies) == (peer != "away"), "even a hole waits for a member"
    marked = [node.volume.maps.intents.count for node in pair.nodes]
    assert marked == [bool(offsets), bool(offsets) and peer != "away"]
    if peer != "connected":
        pair.cut()
        pair.advance(2)
        assert op in pair.alpha.replies
        assert pair.alpha.volume.maps.dirty["beta"].set_bytes == len(offsets) * BLOCK
        meet(pair)
    assert pair.equal() and not any(pair.beta.disk)


@pytest.mark.parametrize("is_cut_first", [True, False])
def test_primary_without_digests_trusts_no_hole_that_the_peer_may_miss(is_cut_first: bool) -> None:
    pair = established_pair()
    pair.beta.disk[:BLOCK] = data(9)
    if is_cut_first:
        pair.cut()
    pair.alpha.write(0, SIZE, kind=WriteKind.TRIM)
    while pair.alpha.step():
        pass
    pair.cut()
    pair.advance(2)
    meet(pair)


def test_primary_without_digests_marks_a_hole_for_the_next_backup() -> None:
    pair = established_pair()
    for node in pair.nodes:
        node.volume.state.gate.open(tracks=True, saves=False)
    trim_all(pair)
    assert all(node.volume.maps.changed.all_in(0, SIZE) for node in pair.nodes)


def test_hole_that_the_absent_peer_lacks_stays_dirty() -> None:
    pair = pair_with_blocks(EXTENT)
    pair.cut()
    for _ in range(2):
        trim_all(pair)
        pair.advance(5)
    assert pair.alpha.volume.maps.dirty["beta"].set_bytes == BLOCK
    meet(pair)


def test_trim_sees_the_write_that_it_waited_for() -> None:
    pair = pair_with_blocks()
    pair.alpha.hold_disk = True
    pair.alpha.write(EXTENT, data(1))
    trim_all(pair)
    pair.alpha.hold_disk = False
    pair.run()
    zeroed = [(h.offset, h.length) for h in pair.alpha.sent if h.type is Type.ZERO and h.flags == 1]
    assert zeroed == [(EXTENT, BLOCK)]


def test_member_that_is_still_compared_gets_the_whole_trim() -> None:
    pair = pair_with_blocks()
    pair.alpha.write(0, data(1))
    pair.run()
    pair.cut()
    pair.beta.disk[BLOCK : 2 * BLOCK] = data(9)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.phase is Phase.SOURCE
    assert trim_all(pair) in pair.alpha.replies
    assert not any(pair.beta.disk)


def test_trim_that_is_abandoned_during_its_survey_is_released_once() -> None:
    pair = pair_with_blocks()
    pair.alpha.hold_disk = True
    op = trim_all(pair)
    assert not pair.alpha.volume.is_drained
    pair.alpha.volume.disk_failed("test")
    pair.alpha.hold_disk = False
    pair.run()
    assert pair.alpha.forgotten == [op] and not pair.alpha.replies


@pytest.mark.parametrize(("offset", "is_surveyed"), [(BLOCK, False), (EXTENT, True)])
def test_small_trim_is_surveyed_only_outside_the_intents(offset: int, is_surveyed: bool) -> None:
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    pair.alpha.hold_disk = True
    pair.alpha.write(offset, BLOCK, kind=WriteKind.TRIM)
    pair.run()
    assert bool(pair.alpha.volume.parts.writes.trims.in_survey) is is_surveyed


def test_small_trim_of_a_hole_under_an_intent_marks_nothing_for_an_absent_peer() -> None:
    pair = pair_with_blocks()
    pair.cut()
    pair.alpha.write(0, data(1))
    pair.advance(2)
    pair.alpha.write(0, data(2))
    pair.alpha.write(BLOCK, BLOCK, kind=WriteKind.TRIM)
    pair.run()
    assert pair.alpha.volume.maps.dirty["beta"].set_bytes == BLOCK
