"""The lane carries a small trim like a write, and leaves every other one to Python."""

from __future__ import annotations

from typing import Any

import pytest

from repl.core.model.io_limits import Allowance
from repl.core.model.lane import Credit, TrimGrant
from repl.core.wire import FLAG_HOLE, FLAG_PUNCH, FLAG_RECEIPT, Type
from repl.lane.types import Kind, Timed
from tests.lane.stepping import (
    BLOCK,
    BLOCKS,
    COLD,
    FRAME_BYTES,
    FUA,
    GENERATION,
    LINK,
    NOW_S,
    PEER,
    SIZE,
    Lane,
    frames,
    writes,
)

TRIM_BYTES_MAX = 4 * BLOCK
TRIMS = BLOCKS._replace(trims=TrimGrant(BLOCK, TRIM_BYTES_MAX))
#: (blocks, offset, length) of trims that are not for the lane.
ODD = {
    "not granted": (BLOCKS, 0, BLOCK),
    "long": (TRIMS, 0, TRIM_BYTES_MAX + BLOCK),
    "two frames": (TRIMS._replace(trims=TrimGrant(BLOCK, COLD)), 0, FRAME_BYTES + BLOCK),
    "begins in a block": (TRIMS, 512, BLOCK),
    "ends in a block": (TRIMS, 0, 512),
    "no intent": (TRIMS, COLD, BLOCK),
    "last byte": (TRIMS._replace(hot={0: 1, 1: 1}), SIZE - BLOCK, BLOCK),
    "spent pin": (TRIMS._replace(pins=[(0, 512, False)]), 0, BLOCK),
}


def zero_frame(lane: Lane, offset: int = 0, length: int = BLOCK, flags: int = FLAG_PUNCH) -> Any:
    slot = lane.rules.admit(PEER, Kind.ZERO_FRAME, flags, 1, offset, length, GENERATION, Type.ZERO)
    if slot is not None:
        lane.rules.fill(slot, b"")
    return slot


def used_lane() -> Lane:
    """Return a lane whose next slot has data in it that is not zeroes."""
    lane = Lane(writes())
    slot = lane.write()
    lane.round()
    lane.end(slot)
    lane.round()
    return lane


# On a primary.


def test_a_trim_goes_to_the_peer_as_a_frame_without_a_payload() -> None:
    lane = Lane(writes(LINK._replace(asks_for_receipts=True), blocks=TRIMS))
    slot = lane.request(Kind.TRIM, BLOCK, TRIM_BYTES_MAX)
    flags = FLAG_PUNCH | FLAG_RECEIPT
    assert lane.rules.advance() == [
        ("send", PEER, Type.ZERO, 1, BLOCK, TRIM_BYTES_MAX, GENERATION, flags, b""),
        ("punch", slot),
    ]


def test_a_trim_is_answered_when_both_replicas_have_it() -> None:
    lane = Lane(writes(LINK, blocks=TRIMS))
    slot = lane.request(Kind.TRIM)
    lane.round()
    lane.end(slot)
    assert lane.round() == []
    lane.rules.ack(PEER, 1, 0, 0)
    assert lane.round() == ["reply"]
    assert [timed for timed, _count, _mean_s in lane.outcome.durations] == [Timed.OTHER]


def test_a_trim_with_fua_is_synced_before_its_reply() -> None:
    lane = Lane(writes(blocks=TRIMS))
    slot = lane.request(Kind.TRIM, flags=FUA)
    lane.round()
    lane.end(slot)
    assert lane.round() == ["sync"]


def test_the_core_hears_of_a_trim_as_of_a_write() -> None:
    lane = Lane(writes(blocks=TRIMS))
    lane.write(BLOCK)
    lane.request(Kind.TRIM)
    lane.round()
    journal = lane.journal
    assert journal.begun == lane.rules.spans() == [(BLOCK, BLOCK), (0, BLOCK)]
    assert (journal.writes_in_flight, lane.outcome.trimmed_bytes) == (2, BLOCK)
    assert len(lane.rules.recall_range(0, BLOCK)) == 1


def test_a_trim_needs_no_credit() -> None:
    lane = Lane(writes(LINK, credit=Credit(BLOCK, BLOCK), blocks=TRIMS))
    lane.request(Kind.TRIM, 0, TRIM_BYTES_MAX)
    lane.write(TRIM_BYTES_MAX)
    assert lane.round() == ["send", "punch", "send", "write"]


def test_a_trim_earns_no_credit() -> None:
    lane = Lane(writes(credit=Credit(0, BLOCK), blocks=TRIMS))
    slot = lane.request(Kind.TRIM)
    lane.round()
    lane.end(slot)
    lane.round()
    lane.write()
    assert lane.round() == []


def test_a_trim_counts_as_a_request_and_not_as_bytes() -> None:
    allowance = Allowance(1, 1, 0, NOW_S, NOW_S)
    lane = Lane(writes(blocks=TRIMS, allowance=allowance))
    lane.request(Kind.TRIM)
    lane.round()
    outcome = lane.outcome
    assert (outcome.requests_paid_s, outcome.bytes_paid_s) == (NOW_S + 1, NOW_S)


@pytest.mark.parametrize("case", ODD)
def test_any_other_trim_leaves(case: str) -> None:
    blocks, offset, length = ODD[case]
    lane = used_lane()
    lane.rules.begin(writes(blocks=blocks))
    slot = lane.request(Kind.TRIM, offset, length)
    assert lane.round() == []
    assert lane.take_leaving() == [slot]


# On a secondary.


def test_a_frame_that_punches_is_acknowledged_once_it_is_applied() -> None:
    lane = Lane(frames(blocks=TRIMS))
    slot = zero_frame(lane)
    assert lane.round() == ["punch"]
    assert lane.rules.frames() == (1, 1)
    lane.end(slot)
    assert lane.round() == ["send"]


@pytest.mark.parametrize("case", ODD)
def test_any_other_frame_that_punches_leaves(case: str) -> None:
    blocks, offset, length = ODD[case]
    lane = Lane(frames(blocks=blocks))
    slot = zero_frame(lane, offset, length)
    assert lane.round() == []
    assert lane.take_leaving() == [slot]


@pytest.mark.parametrize("flags", [0, FLAG_RECEIPT, FLAG_PUNCH | FLAG_HOLE])
def test_a_frame_that_keeps_its_space_or_is_for_a_hole_leaves(flags: int) -> None:
    lane = Lane(frames(blocks=TRIMS))
    slot = zero_frame(lane, flags=flags)
    assert lane.round() == []
    assert lane.take_leaving() == [slot]


def test_a_frame_that_punches_outside_the_volume_gets_no_slot() -> None:
    assert zero_frame(Lane(frames(blocks=TRIMS)), SIZE) is None
