"""The lane begins and charges requests under an I/O limit as `LimitQueue` does."""

from __future__ import annotations

import random

import pytest

from repl.core.model.io_limits import IoLimits, LimitQueue, Waiting
from repl.core.model.lane import Decline
from repl.lane.types import Kind
from tests.lane.stepping import BLOCK, NOW_S, Lane, writes

LIMITS = [IoLimits(requests_per_s=100), IoLimits(bytes_per_s=1_000_000), IoLimits(150, 900_000)]


def queue_with(limits: IoLimits) -> LimitQueue[int]:
    queue: LimitQueue[int] = LimitQueue()
    queue.set_limits(limits)
    return queue


def begins_in_lane(queue: LimitQueue[int], kind: Kind, size_bytes: int, now_s: float) -> bool:
    lane = Lane(writes(now_s=now_s, allowance=queue.allowance()))
    lane.request(kind, 0, size_bytes)
    has_begun = bool(lane.round())
    outcome = lane.outcome
    queue.on_carried(outcome.requests_paid_s, outcome.bytes_paid_s)
    assert lane.declined == ([] if has_begun else [Decline.IO_LIMIT])
    return has_begun


def begins_in_python(queue: LimitQueue[int], size_bytes: int, now_s: float) -> bool:
    queue.add("client", Waiting(0, now_s, size_bytes, 0), is_device=False)
    has_begun = bool(queue.take_due(now_s))
    queue.remove_all()
    return has_begun


@pytest.mark.parametrize("limits", LIMITS, ids=str)
def test_both_paths_begin_the_same_requests(limits: IoLimits) -> None:
    chance = random.Random(1)
    in_lane = queue_with(limits)
    in_python = queue_with(limits)
    now_s = NOW_S
    verdicts = set()
    for _ in range(300):
        now_s += 0.3 if chance.random() < 0.02 else chance.uniform(0.0, 0.006)
        size_bytes = BLOCK * chance.randint(1, 4)
        kind = chance.choice((Kind.READ, Kind.WRITE))
        has_begun = begins_in_python(in_python, size_bytes, now_s)
        assert begins_in_lane(in_lane, kind, size_bytes, now_s) == has_begun
        verdicts.add(has_begun)
    assert verdicts == {True, False}


def queue_with_waiter() -> LimitQueue[int]:
    queue = queue_with(LIMITS[0])
    queue.add("client", Waiting(0, NOW_S, BLOCK, 0), is_device=False)
    return queue


def test_no_request_overtakes_one_that_waits_in_python() -> None:
    assert not begins_in_lane(queue_with_waiter(), Kind.READ, BLOCK, NOW_S + 10)


def test_a_run_beside_waiting_requests_does_not_delay_them() -> None:
    queue = queue_with_waiter()
    begins_in_lane(queue, Kind.READ, BLOCK, NOW_S)
    assert queue.take_due(NOW_S)


def test_a_flush_passes_at_once() -> None:
    lane = Lane(writes(allowance=queue_with_waiter().allowance()))
    lane.flush()
    assert lane.round() == ["reply"]
