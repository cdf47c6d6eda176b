"""What counts as a wait and as a stall."""

import pytest

from repl.core.fitness.disk_watch import MEMORY_S, DiskWatch

TICK_S = 0.25


def run(watch, seconds, operation_s, in_flight=1, allowance_s=0.0, start_s=0.0):
    """Sample a disk that ends one of its `in_flight` operations every `operation_s`."""
    for tick in range(1, round(seconds / TICK_S) + 1):
        ended = int(tick * TICK_S / operation_s)
        running = dict.fromkeys(range(ended, ended + in_flight), "a write")
        watch.sample(start_s + tick * TICK_S, running, ended, allowance_s)


@pytest.mark.parametrize(
    ("operation_s", "in_flight", "allowance_s", "waits", "is_slow"),
    [
        pytest.param(0.001, 32, 0.0, False, False, id="prompt"),
        pytest.param(0.03, 128, 0.0, True, False, id="deep queue on a slower kind of disk"),
        pytest.param(1.5, 1, 0.0, True, True, id="slow"),
        pytest.param(1.5, 32, 0.0, True, True, id="slow with a queue"),
        pytest.param(4.0, 1, 5.0, True, False, id="syncs with much to write"),
    ],
)
def test_waits_and_stalls(operation_s, in_flight, allowance_s, waits, is_slow):
    watch = DiskWatch(0.0)
    run(watch, 20, operation_s, in_flight, allowance_s)
    assert (watch.recent_wait_s >= 1) is waits
    assert ((watch.slow_s or 0) > 15) is is_slow


def test_a_process_pause_is_no_wait():
    watch = DiskWatch(0.0)
    for now_s in (0.25, 3600.0):
        watch.sample(now_s, {1: "a read"}, 0, 0.0)
    assert watch.wait_s < 1 and watch.slow_s is None


def test_a_disk_that_has_recovered_is_forgiven():
    watch = DiskWatch(0.0)
    run(watch, 10, 100.0)
    assert watch.wait_s > 9 and watch.slow_s
    run(watch, MEMORY_S + 1, 0.001, start_s=10.0)
    assert (watch.recent_wait_s, watch.slow_s) == (0, None)
