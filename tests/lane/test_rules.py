"""The conditions of the lane's rules that the simulator's checkers do not show one by one.

Some are a second line of defence, and some concern input that no honest peer or simulated client
sends. Others cost only time. `tests/sim/mutants/lane_rules.py` removes each of them.
"""

from __future__ import annotations

from typing import Any

import pytest

from repl.core.model.lane import Credit, Decline, FrameNews, LinkNews, SyncBy
from repl.core.wire import Type
from repl.lane import _native
from repl.lane.types import Kind
from tests.lane.stepping import (
    BLOCK,
    BLOCKS,
    CLIENT,
    COLD,
    EXTRA,
    FRAME_BYTES,
    FUA,
    GENERATION,
    LINK,
    NOTHING,
    NOW_S,
    PAUSE_S,
    PEER,
    PLENTY,
    READS,
    SIZE,
    SYNCS,
    Lane,
    frames,
    writes,
)

PINNED = BLOCKS._replace(pins=[(0, BLOCK, True)])
UNSAVED = BLOCKS._replace(saved=({0: bytearray(b"\1")}, 1, 12))
BUSY = [(0, BLOCK, False)]

# Admission.


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        ((Kind.READ, 0, 0), Decline.SIZE),
        ((Kind.READ, 0, _native.TRANSFER_BYTES_MAX + BLOCK), Decline.SIZE),
        ((Kind.READ, SIZE, BLOCK), Decline.SIZE),
        ((Kind.READ, 2**64 - BLOCK, BLOCK), Decline.SIZE),
        ((Kind.WRITE, 0, BLOCK, 2), Decline.COMMAND),
        ((Kind.FLUSH, 0, 0, FUA), Decline.COMMAND),
        ((Kind.FLUSH, BLOCK, 0), Decline.COMMAND),
        ((Kind.FLUSH, 0, BLOCK), Decline.COMMAND),
    ],
    ids=str,
)
def test_an_unusual_request_is_declined(request_: tuple[Any, ...], why: Decline) -> None:
    lane = Lane(writes())
    assert lane.request(*request_) is None
    assert lane.declined == [why]


def test_a_request_needs_its_permission() -> None:
    assert Lane(NOTHING).read() is None
    assert Lane(READS).write() is None
    assert Lane(READS).flush() is None
    assert Lane(READS).read() is not None


def test_a_client_keeps_to_its_limit_and_its_size() -> None:
    lane = Lane(READS)
    lane.set_terms(size_bytes=COLD, requests_max=1)
    assert lane.read(COLD) is None
    assert lane.read() is not None
    assert lane.read() is None


def test_a_client_keeps_to_its_bytes_in_flight() -> None:
    lane = Lane(writes())
    lane.set_terms(free_bytes=2 * BLOCK)
    assert lane.write() is not None
    assert lane.read(BLOCK) is not None
    assert lane.read(2 * BLOCK) is None
    assert lane.declined == [Decline.LIMIT]


def test_all_clients_together_keep_to_the_free_memory() -> None:
    lane = Lane(writes())
    for client in (CLIENT, CLIENT + 1):
        lane.set_terms(client, shared_free_bytes=BLOCK)
    assert lane.write() is not None
    assert lane.rules.admit(CLIENT + 1, Kind.READ, 0, 1, BLOCK, BLOCK, 0) is None
    assert lane.declined == [Decline.MEMORY]


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_request_that_has_left_frees_its_memory(is_withdrawn: bool) -> None:
    lane = Lane(READS)
    lane.set_terms(free_bytes=BLOCK, shared_free_bytes=BLOCK)
    slot = lane.read()
    if is_withdrawn:
        lane.rules.withdraw_all()
    else:
        lane.round()
        lane.end(slot)
        lane.round()
    assert lane.read() is not None


@pytest.mark.parametrize(("free_bytes", "fits"), [(BLOCK, True), (0, False), (-PLENTY, False)])
def test_free_memory_is_what_is_left_beside_the_requests_in_the_lane(
    free_bytes: int, fits: bool
) -> None:
    lane = Lane(READS)
    lane.read()
    lane.set_terms(shared_free_bytes=free_bytes)
    assert (lane.read() is not None) == fits


def test_a_flush_needs_no_memory() -> None:
    lane = Lane(writes())
    lane.set_terms(free_bytes=-1, shared_free_bytes=-1)
    assert lane.flush() is not None


def test_a_client_before_the_write_barrier_is_declined() -> None:
    lane = Lane(writes())
    lane.set_terms(may_write=False)
    assert lane.write() is None


def test_a_waiting_write_is_declined_when_the_write_barrier_closes() -> None:
    lane = Lane(writes())
    lane.write()
    lane.set_terms(may_write=False)
    assert (lane.round(), lane.declined) == ([], [Decline.NEW_WRITER])


def test_a_write_whose_payload_has_outlasted_the_permission_is_declined() -> None:
    lane = Lane(writes())
    slot = lane.rules.admit(CLIENT, Kind.WRITE, 0, 1, 0, BLOCK, 0)
    lane.rules.begin(READS)
    lane.rules.fill(slot, bytes(BLOCK))
    assert (lane.round(), lane.declined) == ([], [None])


def test_no_request_overtakes_a_declined_one() -> None:
    lane = Lane(writes(credit=Credit(0, 0)))
    lane.write()
    lane.read(BLOCK)
    assert (lane.round(), lane.declined) == ([], [Decline.LINK])


# The clock and the lease.


def test_a_reading_after_a_pause_is_discarded() -> None:
    lane = Lane(READS)
    assert not lane.rules.tick(NOW_S + 2 * PAUSE_S)
    assert lane.rules.needs_core()
    assert lane.journal.now_s == NOW_S


def test_no_read_or_flush_begins_after_the_lease() -> None:
    lane = Lane(writes(lease_ends_s=NOW_S - 0.1))
    lane.read()
    lane.flush()
    assert lane.round() == []
    assert lane.rules.needs_core()


def test_no_read_is_answered_after_the_lease() -> None:
    lane = Lane(READS._replace(lease_ends_s=NOW_S + 0.1))
    slot = lane.read()
    assert lane.round() == ["read"]
    lane.end(slot)
    lane.rules.tick(NOW_S + 0.2)
    assert lane.round() == []


# Blocks.


@pytest.mark.parametrize(
    ("first", "second"),
    [(Kind.WRITE, Kind.WRITE), (Kind.WRITE, Kind.READ), (Kind.READ, Kind.WRITE)],
    ids=str,
)
def test_a_request_waits_for_an_earlier_one_that_it_overlaps(first: Kind, second: Kind) -> None:
    lane = Lane(writes())
    slot = lane.request(first)
    lane.request(second, BLOCK - 512)
    assert lane.round() == [first.name.lower()]
    lane.end(slot)
    assert second.name.lower() in lane.round() + lane.round()


def test_reads_do_not_wait_for_each_other() -> None:
    lane = Lane(READS._replace(busy=BUSY))
    lane.read()
    lane.read()
    assert lane.round() == ["read", "read"]


def test_a_write_waits_for_an_earlier_one_that_has_not_begun() -> None:
    lane = Lane(writes())
    lane.write(COLD - BLOCK, 2 * BLOCK)
    lane.write(COLD - BLOCK)
    assert lane.round() == []


def test_a_write_waits_until_the_peer_has_the_one_that_it_overlaps() -> None:
    lane = Lane(writes(LINK))
    slot = lane.write()
    lane.round()
    lane.end(slot)
    lane.write()
    assert lane.round() == []


def test_a_read_waits_for_a_change_of_python() -> None:
    lane = Lane(READS._replace(busy=[(0, BLOCK, True)]))
    lane.read()
    assert lane.round() == []


def test_a_write_is_not_sent_while_python_works_on_its_range() -> None:
    lane = Lane(writes(LINK, busy=BUSY))
    lane.write()
    assert lane.round() == []


def _held_write() -> Lane:
    """Return a lane with a write that has been sent, and waits for its save."""
    lane = Lane(writes(LINK, blocks=UNSAVED))
    lane.write(0, 2 * BLOCK)
    assert lane.round() == ["send"]
    assert lane.journal.unsaved == [(0, 2 * BLOCK)]
    return lane


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_wish_for_a_save_stays_in_the_journal_unless_it_is_taken(is_taken: bool) -> None:
    lane = _held_write()
    offered: list[tuple[int, int]] = []

    def serve(_unmarked: list[tuple[int, int]], unsaved: list[tuple[int, int]]) -> bool:
        offered.extend(unsaved)
        return is_taken

    assert lane.rules.offer_preparations(serve) is is_taken
    assert offered == [(0, 2 * BLOCK)]
    assert lane.round() == []
    assert lane.journal.unsaved == ([] if is_taken else offered)


def test_a_held_write_waits_for_a_read_of_python() -> None:
    lane = _held_write()
    lane.rules.begin(writes(LINK, busy=BUSY))
    assert lane.round() == []


def test_a_write_to_a_pin_is_not_sent() -> None:
    lane = Lane(writes(LINK, blocks=PINNED))
    pinned = lane.write()
    assert (lane.round(), lane.take_leaving()) == ([], [pinned])


def test_a_held_write_is_recalled_when_a_pin_appears() -> None:
    lane = _held_write()
    lane.rules.begin(writes(LINK, blocks=PINNED))
    assert lane.round() == []
    assert len(lane.take_leaving()) == 1


def test_a_spent_pin_stops_only_zeroes() -> None:
    lane = Lane(writes(blocks=BLOCKS._replace(pins=[(BLOCK, BLOCK + 512, False)])))
    first = lane.write(BLOCK)
    assert lane.round() == ["write"]
    lane.end(first)
    lane.round()
    slot = lane.rules.admit(CLIENT, Kind.WRITE, 0, 2, 0, 2 * BLOCK, 0)
    lane.rules.fill(slot, b"x" * BLOCK + bytes(512) + b"x" * (BLOCK - 512))
    assert (lane.round(), lane.take_leaving()) == ([], [slot])


def test_the_core_is_asked_once_for_a_missing_intent() -> None:
    lane = Lane(writes())
    lane.write(COLD)
    assert lane.round() + lane.round() == []
    assert lane.journal.unmarked == [(COLD, BLOCK)]


# The send window, and the journal.


def test_a_write_needs_credit() -> None:
    lane = Lane(writes(credit=Credit(BLOCK, BLOCK)))
    lane.write()
    lane.write(BLOCK)
    assert lane.round() == ["write"]
    assert lane.outcome.wants_credit


def test_no_small_write_overtakes_one_that_waits_for_credit() -> None:
    lane = Lane(writes(credit=Credit(BLOCK, 2 * BLOCK)))
    lane.write(0, 2 * BLOCK)
    lane.write(2 * BLOCK)
    assert lane.round() == []


@pytest.mark.parametrize(
    ("is_acknowledged", "is_of_this_run", "is_refunded"),
    [(True, True, True), (False, True, False), (True, False, False)],
)
def test_credit_comes_back_for_a_write_of_this_run_that_has_left_the_link(
    is_acknowledged: bool, is_of_this_run: bool, is_refunded: bool
) -> None:
    target = LINK._replace(is_awaited=False)
    lane = Lane(writes(target, credit=Credit(BLOCK, BLOCK)))
    slot = lane.write()
    lane.round()
    if not is_of_this_run:
        grant = writes(target._replace(sent_seq=1), credit=Credit(0, BLOCK))
        lane.rules.begin(grant._replace(writes=grant.writes._replace(number=1)))
    lane.end(slot)
    lane.rules.ack(PEER, int(is_acknowledged), 0, 0)
    assert lane.round() == ["reply"]
    lane.write()
    assert ("write" in lane.round()) == is_refunded


@pytest.mark.parametrize(("aging_blocks", "writes_after"), [(0, 4), (1, 3), (2, 2), (9, 2)])
def test_credit_grows_by_what_the_run_delivers_beyond_the_aging_part_of_the_window(
    aging_blocks: int, writes_after: int
) -> None:
    lane = Lane(writes(LINK, credit=Credit(2 * BLOCK, 2 * BLOCK, aging_blocks * BLOCK)))
    slots = [lane.write(number * BLOCK) for number in range(8)]
    assert lane.round().count("write") == 2
    lane.end(slots[0])
    lane.end(slots[1])
    lane.rules.ack(PEER, 2, 0, 0)
    assert lane.round() == ["reply", "reply"]
    assert lane.round().count("write") == writes_after


def test_a_run_goes_on_while_credit_may_come_back() -> None:
    lane = Lane(writes(LINK, credit=Credit(BLOCK, BLOCK)))
    lane.write()
    lane.write(BLOCK)
    lane.round()
    lane.rules.ack(PEER, 0, 0, 1)
    lane.round()
    assert not lane.rules.needs_core()


def test_a_run_ends_when_its_credit_is_used_up_and_none_can_come_back() -> None:
    lane = Lane(writes(LINK._replace(is_awaited=False), credit=Credit(BLOCK, BLOCK)))
    slot = lane.write()
    lane.write(BLOCK)
    lane.round()
    lane.end(slot)
    assert lane.round() == ["reply"]
    lane.round()
    assert lane.rules.needs_core()


def test_a_write_beyond_the_window_is_declined() -> None:
    lane = Lane(writes(credit=Credit(BLOCK, BLOCK)))
    lane.write(0, 2 * BLOCK)
    assert (lane.round(), lane.declined) == ([], [Decline.LINK])


@pytest.mark.parametrize("is_primary", [True, False])
def test_a_full_journal_ends_the_run(is_primary: bool) -> None:
    lane = Lane(writes() if is_primary else frames())
    for seq in range(1, 4200):
        slot = lane.write() if is_primary else lane.frame(seq)
        if "write" not in lane.round():
            break
        lane.end(slot)
        lane.round()
    assert len(lane.journal.begun) == 4096
    assert lane.rules.needs_core()


# Links.


def test_a_long_write_is_logged_with_its_last_frame() -> None:
    lane = Lane(writes(LINK._replace(asks_for_receipts=True)))
    lane.write(0, FRAME_BYTES + BLOCK)
    first, last, _write = lane.rules.advance()
    assert first[2:8] == (Type.WRITE, 1, 0, FRAME_BYTES, GENERATION, 0)
    assert last[2:8] == (Type.WRITE, 2, FRAME_BYTES, BLOCK, GENERATION, 8)
    assert LinkNews._make(lane.journal.links[PEER]).entries == [(2, 0, FRAME_BYTES + BLOCK)]


@pytest.mark.parametrize("is_awaited", [True, False])
def test_a_write_waits_for_an_extra_node_only_if_that_is_awaited(is_awaited: bool) -> None:
    lane = Lane(writes(None, LINK._replace(is_awaited=is_awaited)))
    slot = lane.write()
    lane.round()
    lane.end(slot)
    assert lane.round() == ([] if is_awaited else ["reply"])


@pytest.mark.parametrize(
    "watermarks", [(3, 2, 0), (7, 2, 0), (4, 1, 0), (4, 5, 0), (4, 2, 7)], ids=str
)
def test_an_impossible_ack_is_declined(watermarks: tuple[int, int, int]) -> None:
    lane = Lane(writes(LINK._replace(sent_seq=6, acked_seq=4, durable_seq=2)))
    assert not lane.rules.ack(PEER, *watermarks)


def test_an_ack_on_a_link_without_a_grant_is_declined() -> None:
    assert not Lane(writes(LINK)).rules.ack(EXTRA, 0, 0, 0)


@pytest.mark.parametrize(
    ("field", "watermarks"),
    [
        ("wake_acked_seq", (2, 0, 0)),
        ("wake_durable_seq", (2, 2, 0)),
        ("wake_received_seq", (0, 0, 2)),
        ("wake_received_seq", (2, 0, 0)),
    ],
    ids=str,
)
def test_an_ack_that_the_core_awaits_ends_the_run(field: str, watermarks: tuple[int, ...]) -> None:
    lane = Lane(writes(LINK._replace(sent_seq=2, **{field: 2})))
    lane.rules.ack(PEER, 0, 0, 1)
    assert not lane.rules.needs_core()
    lane.rules.ack(PEER, *watermarks)
    assert lane.rules.needs_core()


def test_the_journal_says_when_each_peer_was_heard() -> None:
    primary = Lane(writes(LINK))
    primary.rules.ack(PEER, 0, 0, 0)
    assert LinkNews._make(primary.journal.links[PEER]).heard_s == NOW_S
    secondary = Lane(frames())
    secondary.frame(1)
    assert FrameNews._make(secondary.journal.frames).heard_s == NOW_S


def test_a_report_stops_before_a_write_that_the_local_disk_lacks() -> None:
    lane = Lane(writes(LINK))
    first = lane.write()
    lane.write(BLOCK)
    lane.round()
    lane.end(first)
    assert lane.rules.written_seq(2) == 1


# Frames.


def test_a_frame_needs_the_grant_for_its_link() -> None:
    assert Lane(writes(LINK)).frame(1) is None
    assert Lane(frames()).frame(1, link=EXTRA) is None


def test_a_frame_of_an_unusual_size_is_declined() -> None:
    lane = Lane(frames())
    assert lane.frame(1, 0, FRAME_BYTES + BLOCK) is None
    assert lane.frame(1, SIZE) is None
    assert lane.frame(0, 0, BLOCK, kind=Kind.SYNC_FRAME) is None


@pytest.mark.parametrize(
    "frame",
    [{"seq": 2}, {"seq": 1, "generation": 8}, {"seq": 1, "length": 0, "kind": Kind.SYNC_FRAME}],
    ids=str,
)
def test_a_frame_that_breaks_the_protocol_is_declined(frame: dict[str, Any]) -> None:
    lane = Lane(frames())
    lane.frame(**frame)
    assert (lane.round(), lane.declined) == ([], [Decline.CONTROL_FRAME])


@pytest.mark.parametrize(
    "grant",
    [frames({"must_wait": True}), frames(busy=BUSY), frames(blocks=UNSAVED)],
    ids=["held frames", "busy", "unsaved"],
)
def test_a_frame_waits_for_python(grant: Any) -> None:
    lane = Lane(grant)
    lane.frame(1, 0, 2 * BLOCK)
    assert (lane.round(), lane.declined) == ([], [])


def test_a_frame_waits_for_an_earlier_one_that_it_overlaps() -> None:
    lane = Lane(frames())
    lane.frame(1)
    lane.frame(2)
    assert lane.round() == ["write"]


def test_frames_behind_a_waiting_one_wait_and_are_prepared_with_it() -> None:
    lane = Lane(frames())
    lane.frame(1, COLD)
    lane.frame(2, 0)
    lane.frame(3, COLD + BLOCK)
    assert (lane.round(), lane.declined) == ([], [])
    assert lane.journal.unmarked == [(COLD, BLOCK), (COLD + BLOCK, BLOCK)]


def test_the_sync_for_a_frame_waits_until_that_is_applied() -> None:
    lane = Lane(frames())
    slot = lane.frame(1)
    lane.sync_frame(1)
    assert lane.round() == ["write"]
    lane.end(slot)
    assert lane.round() == ["send", "sync"]


def _syncing_frame() -> Lane:
    lane = Lane(frames({"last_seq": 5, "applied_seq": 5}))
    lane.sync_frame(5)
    assert lane.round() == ["sync"]
    return lane


def test_a_sync_from_an_earlier_connection_makes_no_frame_durable() -> None:
    lane = _syncing_frame()
    lane.rules.end_epoch()
    lane.rules.begin(frames(syncs=SYNCS._replace(begun=1)))
    lane.rules.sync_ended(True)
    assert FrameNews._make(lane.journal.frames).durable_seq == 0


# Syncs and failures.


def test_a_failed_sync_stays_the_running_one() -> None:
    lane = _syncing_frame()
    lane.rules.sync_ended(False)
    assert lane.round() == []
    assert (lane.journal.syncs_ended, lane.rules.needs_core()) == (0, True)


def test_the_end_of_a_sync_that_the_core_awaits_ends_the_run() -> None:
    lane = _syncing_frame()
    lane.rules.begin(frames(syncs=SYNCS._replace(begun=1, wakes_core=True)))
    lane.rules.sync_ended(True)
    assert lane.rules.needs_core()


def test_a_flush_asks_the_follower_to_sync_and_waits_for_it() -> None:
    lane = Lane(writes(None, LINK._replace(sent_seq=3, acked_seq=3)))
    lane.flush()
    assert lane.round() == ["send"]
    lane.rules.ack(EXTRA, 3, 3, 0)
    assert lane.round() == ["reply"]


def test_no_sync_begins_while_one_runs() -> None:
    lane = Lane(writes(syncs=SYNCS._replace(begun=1, is_unsynced=True)))
    lane.flush()
    assert lane.round() == []


@pytest.mark.parametrize("by", [SyncBy.CORE, SyncBy.ON_REQUEST], ids=str)
def test_a_sync_is_left_to_the_core_if_it_says_so(by: SyncBy) -> None:
    lane = Lane(writes(syncs=SYNCS._replace(is_unsynced=True, by=by)))
    lane.flush()
    assert lane.round() == []
    assert lane.journal.wants_sync == (by is SyncBy.ON_REQUEST)


def test_the_journal_says_which_writes_a_sync_covers() -> None:
    lane = Lane(writes())
    early = lane.write()
    late = lane.write(BLOCK)
    lane.round()
    lane.end(early)
    lane.flush()
    assert "sync" in lane.round()
    lane.end(late)
    assert (lane.journal.covered, len(lane.journal.written)) == (1, 2)


@pytest.mark.parametrize("result", [-5, 512])
def test_nothing_begins_or_is_answered_beside_a_failed_write(result: int) -> None:
    lane = Lane(writes())
    good = lane.write()
    bad = lane.write(BLOCK)
    lane.round()
    lane.end(good)
    lane.rules.transfer_ended(bad, result)
    lane.set_terms(CLIENT + 1)
    lane.rules.fill(lane.rules.admit(CLIENT + 1, Kind.READ, 0, 1, COLD, BLOCK, 0), b"")
    assert lane.round() == []
    assert lane.outcome.wants_recall
    lane.recall()
    assert lane.rules.take_results() == [(good, BLOCK), (bad, result)]


def test_a_slot_stays_in_use_until_the_kernel_has_left_it() -> None:
    lane = Lane(writes())
    read = lane.read()
    write = lane.write(BLOCK)
    lane.round()
    lane.recall()
    lane.rules.withdraw_all()
    assert (lane.rules.used_slots(), lane.rules.take_results()) == (2, [])
    lane.end(read)
    lane.end(write)
    assert lane.rules.take_results() == [(write, BLOCK)]
    assert lane.rules.used_slots() == 0


def test_replies_pause_after_so_much_data() -> None:
    lane = Lane(READS)
    slots = [lane.read(number * BLOCK) for number in range(3)]
    lane.round()
    for slot in slots:
        lane.end(slot)
    assert [len(lane.rules.answer(2 * BLOCK)) for _pause in range(2)] == [2, 1]
