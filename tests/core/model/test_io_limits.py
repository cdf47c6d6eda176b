"""The pacing rule of the I/O limits, on a simulated clock."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import pytest

from repl.core.model.io_limits import BURST_S, DEVICE_WAIT_S_MAX, IoLimits, LimitQueue, Waiting

KIB = 1 << 10
MIB = 1 << 20


class Load(NamedTuple):
    """A client that sends a new request as soon as one of its requests begins."""

    name: str
    size_bytes: int
    depth: int


def queue_with(limits: IoLimits) -> LimitQueue:
    queue: LimitQueue = LimitQueue()
    queue.set_limits(limits)
    return queue


def add(queue, client, size_bytes=4 * KIB, *, op=None, at_s=0.0, is_write=False, is_device=False):
    request = Waiting(client if op is None else op, at_s, size_bytes, size_bytes if is_write else 0)
    queue.add(client, request, is_device=is_device)


def saturate(limits: IoLimits, loads: list[Load], duration_s: float, late_s=0.0) -> Counter[Load]:
    """Return how many requests of each client begin. Each timer fires `late_s` late."""
    queue = queue_with(limits)
    for load in loads:
        for _ in range(load.depth):
            add(queue, load, load.size_bytes)
    begun: Counter[Load] = Counter()
    now_s = 0.0
    while now_s < duration_s:
        for request in queue.take_due(now_s):
            begun[request.op] += 1
            add(queue, request.op, request.size_bytes, at_s=now_s)
        if queue.next_due_s > now_s:
            now_s = queue.next_due_s + late_s
    return begun


@pytest.mark.parametrize("depth", [1, 32])
@pytest.mark.parametrize("late_s", [0.0, 0.02])
@pytest.mark.parametrize(
    ("limits", "size_bytes", "per_s"),
    [
        (IoLimits(requests_per_s=200), MIB, 200),
        (IoLimits(bytes_per_s=10 * MIB), 64 * KIB, 160),
        (IoLimits(200, 10 * MIB), 4 * KIB, 200),
        (IoLimits(200, 10 * MIB), MIB, 10),
    ],
)
def test_a_busy_client_gets_the_stricter_limit(limits, size_bytes, per_s, late_s, depth):
    begun = saturate(limits, [Load("a", size_bytes, depth)], 10.0, late_s)
    assert begun.total() == pytest.approx(10 * per_s, rel=0.02)


def test_an_idle_time_saves_up_only_one_burst():
    queue = queue_with(IoLimits(requests_per_s=100))
    add(queue, "a")
    queue.take_due(0.0)
    for _ in range(100):
        add(queue, "a", at_s=3600.0)
    assert len(queue.take_due(3600.0)) == pytest.approx(100 * BURST_S, abs=1)


def test_a_request_over_a_seconds_allowance_begins_and_delays_the_next():
    queue = queue_with(IoLimits(bytes_per_s=MIB))
    add(queue, "a", 32 * MIB, op="large")
    add(queue, "a", op="next")
    assert [each.op for each in queue.take_due(0.0)] == ["large"]
    assert queue.next_due_s == pytest.approx(32 - BURST_S)


def test_a_deep_queue_gets_no_more_requests_than_a_shallow_one():
    deep = Load("deep", 4 * KIB, 128)
    shallow = Load("shallow", 4 * KIB, 1)
    begun = saturate(IoLimits(requests_per_s=200), [deep, shallow], 10.0)
    assert begun[shallow] == pytest.approx(begun[deep], rel=0.05)


@pytest.mark.parametrize(("large_depth", "small_depth"), [(1, 32), (32, 1)])
def test_large_requests_get_no_more_bandwidth_than_small_ones(large_depth, small_depth):
    large = Load("large", 256 * KIB, large_depth)
    small = Load("small", 16 * KIB, small_depth)
    begun = saturate(IoLimits(bytes_per_s=4 * MIB), [large, small], 20.0)
    assert begun[small] == pytest.approx(16 * begun[large], rel=0.1)


def test_lifting_the_limits_releases_every_request_in_its_clients_order():
    queue = queue_with(IoLimits(1, KIB))
    for number in range(5):
        add(queue, "a", op=number)
    queue.take_due(0.0)
    queue.set_limits(IoLimits())
    assert [each.op for each in queue.take_due(0.0)] == [1, 2, 3, 4]


def test_a_raised_limit_does_not_wait_for_the_debt_of_the_old_one():
    queue = queue_with(IoLimits(bytes_per_s=KIB))
    add(queue, "a", MIB)
    add(queue, "a", MIB)
    queue.take_due(0.0)
    queue.set_limits(IoLimits(bytes_per_s=MIB))
    assert len(queue.take_due(0.0)) == 1


def test_setting_the_same_limits_again_releases_nothing():
    queue = queue_with(IoLimits(requests_per_s=1))
    add(queue, "a")
    add(queue, "a")
    queue.take_due(0.0)
    queue.set_limits(IoLimits(requests_per_s=1))
    assert queue.take_due(0.0) == []


def test_only_the_request_of_a_device_has_a_longest_wait():
    queue = queue_with(IoLimits(bytes_per_s=KIB))
    add(queue, "client", MIB)
    queue.take_due(0.0)
    add(queue, "client")
    add(queue, "device", is_device=True)
    assert queue.next_due_s == DEVICE_WAIT_S_MAX
    assert [each.op for each in queue.take_due(DEVICE_WAIT_S_MAX)] == ["device"]


def test_a_client_is_backlogged_by_a_second_of_waiting_payloads():
    queue = queue_with(IoLimits(bytes_per_s=MIB))
    add(queue, "writer", MIB, is_write=True)
    add(queue, "modest", MIB // 2, is_write=True)
    add(queue, "reader", 8 * MIB)
    assert queue.backlogged() == {"writer"}


def test_removing_a_client_leaves_the_others():
    queue = queue_with(IoLimits(requests_per_s=1))
    add(queue, "a")
    add(queue, "b")
    assert [each.op for each in queue.remove("a")] == ["a"]
    assert [each.op for each in queue.take_due(0.0)] == ["b"]
