"""What a long resync and the clients leave to each other, and which resync goes first."""

from __future__ import annotations

import pytest

from repl.core import link_queries
from repl.core.model.budget import CELLS, Budget
from repl.core.model.lane import Conditions, Decline
from repl.core.model.throttle import ResyncPriority
from repl.core.resync import backlog, pace
from tests.core.pair_of_cores import BLOCK, SIZE
from tests.core.resync.timed_pair import STEP_S, TimedPair, scale_down

CLIENTS = ResyncPriority.CLIENTS
BALANCED = ResyncPriority.BALANCED
REDUNDANCY = ResyncPriority.REDUNDANCY
#: The client then asks for one and a half times what the target can apply.
SATURATING = 3


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    scale_down(monkeypatch)


def beside_a_client(priority, depth=SATURATING):
    timed = TimedPair(priority)
    timed.depth = depth
    timed.run(0.5)
    return timed


def holding_a_client():
    timed = beside_a_client(REDUNDANCY)
    assert timed.unanswered
    return timed


# The share.


@pytest.mark.covers("field/resync-starved")
def test_a_balanced_resync_and_a_saturating_client_each_keep_their_share():
    resync, client = beside_a_client(BALANCED).run(5)
    assert resync >= 0.35
    assert client >= 0.5


def test_a_resync_for_redundancy_takes_most_of_the_time():
    resync, client = beside_a_client(REDUNDANCY).run(2)
    assert resync >= 0.7
    assert client > 0


def test_a_resync_makes_way_if_the_clients_have_the_priority():
    timed = beside_a_client(CLIENTS, depth=2)
    resync, _client = timed.run(2)
    assert 0 < resync < 0.15
    assert not timed.unanswered


def test_a_new_priority_applies_to_the_running_resync():
    timed = beside_a_client(CLIENTS, depth=2)
    timed.set(priority=REDUNDANCY)
    timed.run(1)
    assert timed.run(1)[0] >= 0.7


def test_the_queue_of_other_background_work_does_not_lengthen_a_guaranteed_rest():
    budget = Budget()
    budget.on_clients(100.0, 0.2, 0, 0.0)
    budget.rest_after(100.0, 0.1)
    budget.on_clients(100.6, 0.2, 0, 0.0)
    budget.rest_after(100.6, 1.0)
    assert budget.guaranteed_rest_after(100.6, 0.1, 0.1) == pytest.approx(0.1)


# Clients that wait.


def test_clients_are_held_back_after_just_the_writes_that_the_backlog_has_space_for():
    timed = TimedPair(REDUNDANCY)
    timed.run(0.5)
    free_bytes = timed.alpha.volume.query(link_queries.free_backlog_bytes)
    timed.slowness = 1e9
    timed.depth = SATURATING
    timed.run(0.5)
    unapplied = timed.alpha.volume.state.peers["beta"].recent
    assert timed.unanswered
    assert sum(length for _seq, _offset, length in unapplied) == free_bytes


def test_requests_that_wait_for_the_backlog_miss_the_lane_for_the_resyncs_pace():
    lane = holding_a_client().alpha.volume.lane
    assert lane.permit(Conditions()).refusal is Decline.RESYNC_PACE


def test_a_short_resync_holds_no_client_back(monkeypatch):
    monkeypatch.setattr(pace, "UNPACED_BYTES", SIZE)
    assert not beside_a_client(REDUNDANCY).unanswered


def test_a_paused_resync_holds_no_client_back():
    timed = holding_a_client()
    timed.set(paused=True)
    timed.run(0.2)
    assert not timed.unanswered


def test_clients_do_not_wait_for_a_target_that_hangs():
    timed = holding_a_client()
    timed.slowness = 1e9
    timed.run(backlog.SILENT_S + 0.1)
    assert timed.is_copying and not timed.unanswered


def test_clients_go_on_when_the_connection_ends():
    timed = holding_a_client()
    timed.pair.cut()
    timed.pair.run()
    assert not timed.unanswered


def test_the_status_does_not_call_a_volume_frozen_whose_clients_wait_for_a_resync():
    assert not holding_a_client().alpha.volume.status()["frozen"]


def test_the_replicas_are_equal_after_a_resync_that_held_clients_back():
    timed = TimedPair(BALANCED, missed_blocks=100)
    timed.depth = SATURATING
    timed.run(2)
    timed.depth = 0
    timed.run(1)
    assert timed.alpha.peer_state.is_established and timed.pair.equal()


# The order.


def on_one_node(*resyncs):
    cells = [0.0] * CELLS
    return [TimedPair(priority, blocks, cells) for priority, blocks in resyncs]


def run_all(volumes, seconds):
    for _ in range(round(seconds / STEP_S)):
        for each in volumes:
            each.step()


def test_the_volume_with_the_least_left_goes_first():
    large, small, middle = volumes = on_one_node((BALANCED, 400), (BALANCED, 100), (BALANCED, 200))
    run_all(volumes, 0.45)
    assert small.copied_blocks > 2 * max(large.copied_blocks, middle.copied_blocks)
    run_all(volumes, 0.8)
    assert not small.is_copying
    assert middle.copied_blocks > 3 * large.copied_blocks


def test_a_volume_with_the_priority_redundancy_goes_before_a_smaller_one():
    small, large = volumes = on_one_node((BALANCED, 200), (REDUNDANCY, 400))
    run_all(volumes, 0.6)
    assert large.copied_blocks > 3 * small.copied_blocks


@pytest.mark.parametrize(
    "hinder",
    [
        lambda timed: timed.set(paused=True),
        lambda timed: timed.set(rate_bytes_per_s=100 * BLOCK),
        lambda timed: timed.pair.cut(),
        lambda timed: setattr(timed, "slowness", 10),
    ],
    ids=["paused", "limited", "disconnected", "slow"],
)
def test_no_resync_waits_for_one_that_is_held_back_by_something_else(hinder):
    large, small = volumes = on_one_node((BALANCED, 400), (BALANCED, 200))
    hinder(small)
    run_all(volumes, 0.8)
    assert large.copied_blocks > 100


def test_a_resync_that_waits_for_another_is_not_reported_as_stalled():
    large, small = volumes = on_one_node((BALANCED, 900), (BALANCED, 800))
    small.slowness = large.slowness = 3
    run_all(volumes, 11)
    assert large.copied_blocks < 40
    for node in large.pair.nodes:
        status = large.resync_status(node)
        assert (status["limited_by"], status["stalled"]) == ("other-resync", "")
        assert status["eta_s"] is None


# The bottleneck.


@pytest.mark.parametrize(
    ("prepare", "limited_by"),
    [
        (lambda timed: None, "link-or-target"),
        (lambda timed: setattr(timed, "depth", SATURATING), "clients"),
        (lambda timed: timed.set(rate_bytes_per_s=20 * BLOCK), "rate-limit"),
        (lambda timed: setattr(timed.alpha, "hold_copies", True), "source-disk"),
    ],
    ids=["target", "clients", "limit", "source"],
)
def test_both_nodes_name_what_limits_the_resync(prepare, limited_by):
    timed = TimedPair(BALANCED)
    prepare(timed)
    timed.run(2.2)
    for node in timed.pair.nodes:
        status = timed.resync_status(node)
        assert (status["limited_by"], status["priority"]) == (limited_by, "balanced")


def test_a_pause_does_not_pass_for_the_rate_limit_afterwards():
    timed = TimedPair(BALANCED)
    timed.set(paused=True)
    timed.run(2.2)
    timed.set(paused=False)
    timed.run(0.1)
    assert [timed.resync_status(node)["limited_by"] for node in timed.pair.nodes] == ["", ""]
