"""After a run, the core knows of the lane's writes what it would know of its own."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from unittest import mock

import pytest

from repl.core import link_queries
from repl.core.model.bitmap import Bitmap
from repl.core.model.lane import Conditions, Decline, FrameNews, Journal
from repl.core.replication.range_locks import Reservation
from repl.core.resync.source import Source
from repl.node.worker.datapath.lane import handover
from tests.core.lane.serving import serving
from tests.sim.disk_work import DiskWork
from tests.sim.node import Node
from tests.sim.script import Script

SPAN = (8192, 4096)


@pytest.fixture
def script() -> Iterator[Script]:
    with serving() as script:
        yield script


def _write(script: Script, node: Node) -> None:
    """Let the lanes carry a write, and then let the core of this node catch up."""
    carried = node.lane.carried
    script.play("alpha write 8k 4k v2", "expect ack v2")
    node.end_lane_run()
    assert node.lane.carried == carried + 1


def _begin_write(script: Script, node: Node) -> None:
    """Leave a write in this node's lane, on its disk."""
    script.play(f"hold {node.name} transfers", "alpha write 8k 4k v2", "run 0.01s")
    node.end_lane_run()
    assert node.lane.stepped.held == 1


BOTH = pytest.mark.parametrize("name", ["alpha", "beta"])


@BOTH
def test_the_region_has_the_number_of_the_write(script: Script, name: str) -> None:
    node = script.world.nodes[name]
    _write(script, node)
    assert node.core.state.intents.hot[0] == 2


@BOTH
def test_the_change_map_and_the_coverage_have_the_write(script: Script, name: str) -> None:
    node = script.world.nodes[name]
    state = node.core.state
    state.gate.open(tracks=True, saves=False)
    state.coverage.is_on = True
    state.coverage.uncovered.clear_all()
    _write(script, node)
    assert state.gate._changed.all_in(*SPAN)
    assert state.coverage.uncovered.all_in(*SPAN)


@BOTH
def test_the_next_round_of_pins_sees_the_write(script: Script, name: str) -> None:
    node = script.world.nodes[name]
    _write(script, node)
    pins = node.core.state.commits.pins
    pins.begin_round(lambda _start, _end: False)
    assert SPAN[0] in pins.end_round()


@BOTH
def test_the_peer_was_heard(script: Script, name: str) -> None:
    node = script.world.nodes[name]
    live = node.core.state.peers[node.peer].live
    heard = []
    on_received = type(live).on_received

    def note(self: object, now_s: float) -> None:
        heard.append(self)
        on_received(self, now_s)

    # Any other frame would count too.
    script.play("run 0.1s")
    with mock.patch.object(type(live), "on_received", note):
        _write(script, node)
    assert any(each is live for each in heard)


def test_the_core_takes_the_clock_of_the_lane(script: Script) -> None:
    alpha = script.world.alpha
    script.play("alpha write 8k 4k v2", "expect ack v2")
    assert alpha.core.now < script.world.clock.now_s
    with mock.patch.object(alpha, "turn"):
        alpha.end_lane_run()
    assert alpha.core.now == script.world.clock.now_s


def test_a_read_counts_as_use(script: Script) -> None:
    alpha = script.world.alpha
    before = alpha.core.requests
    script.play("alpha read 0 4k r2", "expect ack r2")
    alpha.end_lane_run()
    assert alpha.core.requests == before + 1


def test_the_secondary_counts_the_frame_as_unsynced(script: Script) -> None:
    beta = script.world.beta
    unsynced = beta.core.parts.sessions["alpha"].receiver._unsynced
    before = unsynced.written_bytes
    _write(script, beta)
    assert unsynced.written_bytes == before + SPAN[1]


def _fold_beside(script: Script, node: Node, **extras: object) -> None:
    """Let the lanes carry a write. This core has further nodes just while it folds that."""
    fold = node.core.lane.fold
    facts = {name: property(lambda _state, it=extra: it) for name, extra in extras.items()}

    def fold_beside(journal: Journal) -> None:
        with mock.patch.multiple(type(node.core.state), create=True, **facts):
            fold(journal)

    node.core.lane.fold = fold_beside
    _write(script, node)


def test_the_secondary_logs_the_frame_for_a_third_replica(script: Script) -> None:
    beta = script.world.beta
    _fold_beside(script, beta, third=object())
    assert list(beta.core.parts.sessions["alpha"].receiver._second_log.entries) == [(2, *SPAN)]


def test_the_secondary_marks_the_frame_for_a_newcomer(script: Script) -> None:
    extra = mock.Mock()
    _fold_beside(script, script.world.beta, extra=extra)
    extra.mark_unsent.assert_called_once_with(*SPAN)


def test_a_resync_to_a_lagging_newcomer_skips_the_write(script: Script) -> None:
    extra = mock.Mock(mirroring=True)
    _fold_beside(script, script.world.alpha, extra=extra)
    extra.source.skip.assert_called_once_with(*SPAN)


def test_the_write_counts_as_missed_by_an_absent_peer(script: Script) -> None:
    peer = script.world.alpha.core.state.peers["beta"]
    like = script.world.alpha.core.maps.remaining
    peer.missed.blocks = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
    peer.mark_all_dirty([SPAN])
    assert peer.missed.blocks.all_in(*SPAN)


def test_a_write_in_the_lane_is_in_flight_for_the_core(script: Script) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    parts = alpha.core.parts
    assert (parts.writes.drained, parts.writes.pending) == (False, 1)
    assert parts.writes.applying(SPAN[0], SPAN[0] + 1)
    assert parts._changes_in_flight() == [SPAN]
    assert parts.writes.written_seq(parts.state.peers["beta"]) == 1


@pytest.mark.parametrize("step", ["mark_unwritten", "abandon"])
def test_a_write_that_may_never_reach_the_disk_becomes_dirty(script: Script, step: str) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    getattr(alpha.core.parts.writes, step)()
    assert alpha.core.maps.dirty["beta"].all_in(*SPAN)


def test_an_abandoned_write_waits_for_no_peer(script: Script) -> None:
    alpha = script.world.alpha
    script.play("hold beta link")
    _begin_write(script, alpha)
    alpha.core.parts.writes.abandon()
    assert not alpha.core.state.peers["beta"].awaiting.writes()


def test_a_write_in_the_lane_keeps_its_extent_hot_when_regions_narrow(script: Script) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    intents = alpha.core.state.intents
    intents._set_doublings(1)
    intents.may_widen = False
    alpha.core.parts.checkpoints._checkpoint()
    assert (intents.doublings, list(intents.hot)) == (0, [0])


def test_a_prepared_region_is_newer_than_any_checkpoint(script: Script) -> None:
    core = script.world.alpha.core
    number = core.parts.writes.written_number
    core.parts.writes.prepare_intents([(0, 4096)])
    assert not core.state.intents.any_ended(number)


def test_a_write_without_a_free_intent_slot_goes_to_python(script: Script) -> None:
    alpha = script.world.alpha
    script.play("hold alpha commits", "alpha write 256k 4k v2", "run 0.01s")
    alpha.core.state.intents.limit = 2
    script.play("alpha write 512k 4k v3", "run 0.001s")
    assert alpha.lane.share.declined[Decline.INTENT_SLOTS]


@pytest.mark.parametrize(
    "step",
    [
        lambda work: work.applier.discard("alpha"),
        lambda work: work.disk.read(*SPAN, None, lambda _io: None, None),
    ],
    ids=["discard", "read"],
)
def test_python_takes_the_frames_of_the_lane_before_it_uses_the_disk(
    script: Script, step: Callable[[DiskWork], None]
) -> None:
    beta = script.world.beta
    _begin_write(script, beta)
    step(beta.work)
    assert beta.lane._handover.recalls == 1


def test_no_frame_of_the_lane_is_reported_behind_a_failed_one(script: Script) -> None:
    beta = script.world.beta
    _begin_write(script, beta)
    failed = SimpleNamespace(peer="alpha", kind=0, offset=0)
    beta.work.applier._on_error(failed, 512, OSError(errno.EIO, "an error"))
    assert beta.work.applier.orphans == 1


def test_a_read_is_withdrawn_before_python_changes_its_blocks(script: Script) -> None:
    alpha = script.world.alpha
    script.play("hold alpha transfers", "alpha read 8k 4k r2", "run 0.01s")
    alpha.end_lane_run()
    alpha.work.disk.write(*SPAN, [bytes(SPAN[1])], lambda _io: None, None)
    assert alpha.lane._handover.has_withdrawn


@pytest.mark.parametrize(
    ("owner", "fact", "why"),
    [
        ("writer", "starved", Decline.DISK_FULL),
        ("applier", "starved", Decline.DISK_FULL),
        ("applier", "has_unreadable_blocks", Decline.DISK_ERROR),
    ],
)
def test_trouble_on_the_disk_is_an_obstacle(
    script: Script, owner: str, fact: str, why: Decline
) -> None:
    alpha = script.world.alpha
    with mock.patch.object(type(getattr(alpha.work, owner)), fact, True):
        assert alpha.lane._handover.conditions(Conditions()).obstacle is why


def test_a_new_epoch_begins_with_an_empty_lane(script: Script) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    assert not alpha.lane._handover.enter(alpha.core.lane.permit(Conditions(Decline.UNDO)))
    assert alpha.lane._handover.recalls == 1


def test_a_reservation_waits_for_the_write_in_the_lane_that_it_overlaps(script: Script) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    reservation = Reservation(*SPAN, lambda: None)
    alpha.core.parts.writes.locks.reserve(reservation)
    assert not reservation.is_granted


def test_a_slow_sender_goes_to_python(script: Script) -> None:
    with mock.patch.object(handover, "AGE_S_MAX", 0.03):
        script.play("hold alpha payloads", "alpha write 8k 4k v2", "run 0.2s")
    assert script.world.alpha.lane.share.declined[Decline.SLOW] == 1


def test_a_write_on_this_disk_is_no_fault_of_the_peer(script: Script) -> None:
    alpha = script.world.alpha
    script.play("hold beta transfers")
    _begin_write(script, alpha)
    with mock.patch.object(link_queries.delays, "furthest_behind") as furthest_behind:
        link_queries.receivers_behind(alpha.core.parts)
    furthest_behind.assert_called_once_with(1, {"beta": 1})


def test_the_disk_is_busy_with_a_write_of_the_lane(script: Script) -> None:
    alpha = script.world.alpha
    _begin_write(script, alpha)
    assert alpha.work.disk.is_busy
    assert list(alpha.work.disk.running().values()) == ["a write"]


def test_the_lane_wakes_python_for_a_sync_behind_its_frame(script: Script) -> None:
    beta = script.world.beta
    _begin_write(script, beta)
    beta.work.applier.sync_asked()
    assert beta.lane._permit().grant.frames.wake_applied_seq == 2


def test_the_lane_wakes_python_for_a_frame_behind_its_own(script: Script) -> None:
    beta = script.world.beta
    script.play("hold beta ring", "alpha write 8k 4k v2", "alpha zero 16k 4k v3", "run 0.05s")
    beta.end_lane_run()
    assert beta.lane._permit().grant.frames.wake_applied_seq == 2


def test_a_failed_write_goes_to_python_at_once(script: Script) -> None:
    script.play("fail alpha writes", "alpha write 8k 4k v2")
    script.until(lambda: script.world.lane_counts["recalled"] > 0)
    assert script.world.alpha.lane.share.reason is Decline.DISK_ERROR


def test_a_failed_sync_is_not_repeated(script: Script) -> None:
    alpha = script.world.alpha
    assert not alpha.lane.judge_sync(-errno.EIO)
    alpha.turn(alpha.lane._end_failed_sync)
    assert alpha.core.failed


def test_a_recalled_write_waits_for_its_save(script: Script) -> None:
    alpha = script.world.alpha
    alpha.core.state.gate.open(tracks=True, saves=True)
    with mock.patch.object(type(alpha.core.snapshots.keeper), "start_save"):
        script.play("alpha write 8k 4k v2", "run 0.01s")
        alpha.turn(alpha.core.state.lane.recall)
        script.play("run 0.1s", "expect alpha holds 8k 4k zero")


def test_a_write_invalidates_the_chunk_that_a_resync_is_reading() -> None:
    source = mock.MagicMock(_chunks={1: "a chunk"})
    Source.on_carried(source, [(1, *SPAN)], 1)
    source._invalidate_chunks.assert_called_once_with(*SPAN)


def test_a_write_that_ends_after_a_sync_began_stays_unsynced(script: Script) -> None:
    syncs = script.world.alpha.core.state.syncs
    number = syncs.begun + 1
    journal = SimpleNamespace(
        syncs_begun=number, syncs_ended=number, written=[(0, 512), SPAN], covered=1
    )
    syncs.on_carried(journal)
    assert syncs.unsynced.written_bytes == SPAN[1]


def _frame_news(**changes: int) -> FrameNews:
    return FrameNews([], 0.0, 1, 0, 0, 0, 0, True)._replace(**changes)


def test_the_core_reports_a_sync_that_outlasts_the_grant(script: Script) -> None:
    beta = script.world.beta
    receiver, syncs = beta.core.parts.sessions["alpha"].receiver, beta.core.state.syncs
    number = syncs.begun + 1
    running = {"syncs_begun": number, "written": [], "covered": 0}
    syncs.on_carried(SimpleNamespace(**running, syncs_ended=number - 1))
    receiver.on_carried_syncs(_frame_news(sync_seq=1))
    for then in syncs.on_carried(SimpleNamespace(**running, syncs_ended=number)):
        then()
    assert not receiver.unsynced


def test_the_core_starts_a_sync_that_the_lane_was_asked_for(script: Script) -> None:
    core = script.world.beta.core
    receiver = core.parts.sessions["alpha"].receiver
    receiver.on_carried(_frame_news(sync_wanted_seq=1), [])
    assert receiver.sync_if_lane_owes()
    assert core.state.syncs.is_wanted
