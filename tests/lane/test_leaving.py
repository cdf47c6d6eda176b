"""A request that needs Python leaves the lane by itself, in its turn, and the others stay."""

from __future__ import annotations

from typing import Any

import pytest

from repl.core.model.lane import Credit, Decline
from repl.lane.types import REASONS, Handed, Kind
from tests.lane.stepping import (
    BLOCK,
    BLOCKS,
    CLIENT,
    COLD,
    LINK,
    NOW_S,
    READS,
    SIZE,
    WAIT_S,
    Lane,
    frames,
    writes,
)

NO_HOLE = 2
PINNED = BLOCKS._replace(pins=[(0, BLOCK, True)])
COMING = BLOCKS._replace(hot={0: 1, 1: 1}, coming={1})
UNSAVED = BLOCKS._replace(saved=({}, 1, 12))
BUSY = [(0, BLOCK, True)]
OVERDUE_S = NOW_S + 2 * WAIT_S


def slots_of(handed: list[tuple[Any, ...]]) -> list[int]:
    return [Handed._make(fields).slot for fields in handed]


# Clients' requests.


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        ((Kind.TRIM, 0, COLD - BLOCK), Decline.COMMAND),
        ((Kind.ZEROES, 0, BLOCK, NO_HOLE), Decline.COMMAND),
        ((Kind.READ, 1, BLOCK), Decline.SIZE),
        ((Kind.WRITE, 0, BLOCK + 1), Decline.SIZE),
        ((Kind.WRITE, SIZE - BLOCK, BLOCK), Decline.SIZE),
    ],
    ids=str,
)
def test_an_odd_request_leaves_alone(request_: tuple[Any, ...], why: Decline) -> None:
    lane = Lane(writes())
    lane.read(COLD)
    odd = lane.request(*request_)
    lane.write(COLD - BLOCK)
    assert lane.round() == ["read", "write"]
    assert lane.rules.needs_core()
    assert (REASONS[lane.outcome.leaving], lane.declined) == (why, [])
    assert lane.take_leaving() == [odd]


def test_a_read_of_the_last_byte_is_ordinary() -> None:
    lane = Lane(READS)
    lane.read(SIZE - BLOCK)
    assert lane.round() == ["read"]


@pytest.mark.parametrize(
    "request_",
    [(Kind.TRIM, 0, BLOCK, NO_HOLE), (Kind.TRIM, SIZE, BLOCK), (Kind.WRITE, 256, BLOCK)],
    ids=str,
)
def test_an_invalid_request_gets_no_slot(request_: tuple[Any, ...]) -> None:
    lane = Lane(writes())
    lane.set_terms(block_bytes=512)
    assert lane.request(*request_) is None


def test_a_trim_takes_no_memory() -> None:
    lane = Lane(writes())
    lane.set_terms(free_bytes=0, shared_free_bytes=0)
    assert lane.request(Kind.TRIM, 0, COLD) is not None


def test_a_write_to_a_pin_leaves_alone() -> None:
    lane = Lane(writes(blocks=PINNED))
    pinned = lane.write()
    lane.read(BLOCK)
    assert lane.round() == ["read"]
    assert lane.take_leaving() == [pinned]


def test_a_trim_stays_behind_an_earlier_write_that_it_overlaps() -> None:
    lane = Lane(writes(blocks=COMING))
    lane.write(COLD)
    lane.request(Kind.TRIM, COLD)
    lane.round()
    assert lane.take_leaving() == []


@pytest.mark.parametrize("kind", [Kind.TRIM, Kind.ZEROES])
def test_no_read_overtakes_a_trim_that_it_overlaps(kind: Kind) -> None:
    lane = Lane(writes())
    lane.request(kind)
    lane.read()
    assert lane.round() == []


def test_a_request_that_is_leaving_does_not_begin() -> None:
    lane = Lane(writes(busy=BUSY))
    lane.write()
    lane.rules.tick(OVERDUE_S)
    lane.round()
    lane.rules.begin(writes())
    assert lane.round() == []


# Long waits.


@pytest.mark.parametrize(
    ("kind", "grant"),
    [
        (Kind.READ, writes(busy=BUSY)),
        (Kind.WRITE, writes(busy=BUSY)),
        (Kind.WRITE, writes(credit=Credit(0, BLOCK))),
    ],
    ids=["read behind Python", "write behind Python", "write without credit"],
)
def test_a_request_leaves_when_it_has_waited_long(kind: Kind, grant: Any) -> None:
    lane = Lane(grant)
    slot = lane.request(kind)
    lane.round()
    assert lane.take_leaving() == []
    lane.rules.tick(OVERDUE_S)
    lane.round()
    assert lane.take_leaving() == [slot]


def test_a_held_write_leaves_when_it_has_waited_long_for_python() -> None:
    lane = Lane(writes(LINK, blocks=UNSAVED))
    slot = lane.write()
    lane.round()
    lane.rules.begin(writes(LINK, busy=BUSY, now_s=OVERDUE_S))
    lane.round()
    assert lane.take_leaving() == [slot]


def test_requests_that_wait_for_a_disk_stay() -> None:
    lane = Lane(writes(LINK, blocks=COMING))
    lane.read()
    lane.write(BLOCK)
    lane.write(BLOCK)
    lane.write(COLD)
    lane.round()
    lane.rules.tick(OVERDUE_S)
    lane.round()
    assert not lane.rules.needs_core()


def test_intents_that_are_missing_again_are_asked_for_again() -> None:
    lane = Lane(writes())
    lane.write(COLD)
    lane.round()
    lane.rules.begin(writes())
    lane.round()
    assert lane.journal.unmarked == [(COLD, BLOCK)]


@pytest.mark.parametrize(("last_save", "asked"), [(0, []), (1, [(0, BLOCK)])])
def test_a_save_is_asked_for_again_only_if_it_has_ended_in_vain(
    last_save: int, asked: list[tuple[int, int]]
) -> None:
    lane = Lane(writes(blocks=UNSAVED))
    lane.write()
    lane.round()
    lane.rules.begin(writes(blocks=UNSAVED._replace(last_save=last_save, next_save=2)))
    lane.round()
    assert lane.journal.unsaved == asked


# Frames.


@pytest.mark.parametrize(
    "frame",
    [{"kind": Kind.ORDERED_FRAME}, {"kind": Kind.URGENT_FRAME}, {"offset": BLOCK + 1}],
    ids=str,
)
def test_an_odd_frame_leaves_after_the_earlier_ones_and_before_the_later_ones(
    frame: dict[str, Any],
) -> None:
    lane = Lane(frames())
    lane.frame(1)
    odd = lane.frame(2, **frame)
    lane.frame(2, 4 * BLOCK)
    assert lane.round() == ["write"]
    assert (lane.take_leaving(), lane.declined) == ([odd], [])


@pytest.mark.parametrize(
    "grant", [frames(), frames({"must_wait": True})], ids=["in the lane", "in the core"]
)
def test_only_an_urgent_frame_overtakes_one_that_waits(grant: Any) -> None:
    lane = Lane(grant)
    lane.frame(1, COLD)
    lane.frame(2, kind=Kind.ORDERED_FRAME)
    urgent = lane.frame(0, 0, 0, kind=Kind.URGENT_FRAME)
    lane.round()
    assert lane.take_leaving() == [urgent]


def test_the_run_ends_when_the_frame_is_applied_that_python_waits_for() -> None:
    lane = Lane(frames({"wake_applied_seq": 2}))
    slots = [lane.frame(1), lane.frame(2, BLOCK)]
    lane.round()
    for slot in slots:
        assert not lane.rules.needs_core()
        lane.end(slot)
        lane.round()
    assert lane.rules.needs_core()


def test_python_sees_the_frames_that_have_begun_and_are_not_applied() -> None:
    lane = Lane(frames())
    applied = lane.frame(1)
    lane.frame(2, BLOCK)
    ended = lane.frame(3, 2 * BLOCK)
    lane.frame(4, COLD)
    lane.round()
    lane.end(applied)
    lane.end(ended)
    lane.round()
    assert lane.rules.frames() == (2, 3)


# What Python takes, and what it sees of the rest.


def busy_lane() -> tuple[Lane, int, int]:
    """Return a lane, and the slots of its read of the first block and its write of the second."""
    lane = Lane(writes())
    read = lane.read()
    write = lane.write(BLOCK)
    lane.write(2 * BLOCK)
    lane.round()
    return lane, read, write


def test_a_lock_of_python_recalls_only_the_writes_that_it_overlaps() -> None:
    lane, _read, write = busy_lane()
    assert slots_of(lane.rules.recall_range(0, BLOCK + 1)) == [write]


def test_a_read_of_python_recalls_only_the_writes_that_it_overlaps() -> None:
    lane, _read, write = busy_lane()
    assert slots_of(lane.rules.make_way(0, 2 * BLOCK, False)) == [write]


def test_a_change_of_python_also_withdraws_the_reads_that_it_overlaps() -> None:
    lane, read, write = busy_lane()
    assert slots_of(lane.rules.make_way(0, 2 * BLOCK, True)) == [read, write]


def test_a_save_does_not_recall_the_write_that_waits_for_it() -> None:
    lane = Lane(writes(blocks=UNSAVED))
    lane.write()
    lane.round()
    assert lane.rules.make_way(0, BLOCK, False) == []


def test_a_client_that_leaves_takes_all_its_own_requests_and_no_others() -> None:
    lane = Lane(writes())
    own = [lane.read(), lane.write(BLOCK), lane.write(COLD)]
    lane.set_terms(CLIENT + 1)
    lane.rules.fill(lane.rules.admit(CLIENT + 1, Kind.READ, 0, 1, 0, BLOCK, 0), b"")
    lane.round()
    assert slots_of(lane.rules.take_stream(CLIENT)) == own


def test_the_watchdog_sees_each_transfer_under_one_key_until_it_ends() -> None:
    lane, read, _write = busy_lane()
    running = lane.rules.running()
    assert [changes for _key, changes in running] == [False, True, True]
    lane.rules.recall()
    lane.rules.withdraw_all()
    assert lane.rules.running() == running
    lane.end(read)
    assert lane.rules.running() == running[1:]


def test_a_slot_that_is_used_again_is_another_transfer_to_the_watchdog() -> None:
    lane = Lane(READS)
    slot = lane.read()
    lane.round()
    before = lane.rules.running()
    lane.end(slot)
    lane.round()
    assert lane.read() == slot
    lane.round()
    assert lane.rules.running() != before


def test_the_written_number_stays_below_the_first_write_that_is_not_on_the_disk() -> None:
    lane = Lane(writes(LINK))
    first = lane.write()
    lane.write(BLOCK)
    lane.round()
    assert lane.rules.written_number(2) == 0
    lane.end(first)
    assert lane.rules.written_number(2) == 1


def test_a_write_waits_for_this_node_only_once_it_has_its_receipt() -> None:
    lane = Lane(writes(LINK._replace(asks_for_receipts=True, waits_for_receipts=True)))
    lane.write()
    lane.round()
    assert lane.rules.local_waits() == 0
    lane.rules.ack(0, 0, 0, 1)
    assert lane.rules.local_waits() == 1


def test_memory_is_freed_only_while_no_slot_is_in_use() -> None:
    lane = Lane(writes())
    slot = lane.write()
    assert not lane.rules.free_memory()
    assert lane.rules.data(slot) == b"x" * BLOCK
    lane.rules.withdraw_all()
    assert lane.rules.free_memory()
    assert lane.rules.data(lane.read()) == bytes(BLOCK)


def test_a_grant_is_read_by_the_names_of_its_fields() -> None:
    with pytest.raises(AttributeError, match="size_bytes"):
        Lane(tuple(READS))
