"""The histograms put each duration into the right bucket, and read the clock once a batch."""

import bisect

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nbdserver import latency
from nbdserver.latency import BOUNDS_S, Histogram, RequestLatency
from nbdserver.protocol import NBD_CMD_FLUSH, NBD_CMD_READ, NBD_CMD_TRIM, NBD_CMD_WRITE
from nbdserver.requests import Request

DURATIONS = st.sampled_from([0.0, *BOUNDS_S]) | st.floats(0, 0.01) | st.floats(0, 100)


@given(st.lists(st.tuples(DURATIONS, st.integers(1, 9))))
def test_duration_counts_in_the_first_bucket_whose_bound_it_does_not_exceed(added):
    histogram, expected = Histogram(), [0] * (len(BOUNDS_S) + 1)
    for duration_s, count in added:
        histogram.add(duration_s, count)
        expected[bisect.bisect_left(BOUNDS_S, duration_s)] += count
        assert histogram.counts() == expected
    assert histogram.sum_s == pytest.approx(sum(each * count for each, count in added))


def test_requests_are_timed_by_command_with_one_reading_for_each_batch(monkeypatch):
    readings = [1.0, 1.5, 4.0]
    monkeypatch.setattr(latency, "monotonic", lambda: readings.pop(0))
    commands = (NBD_CMD_READ, NBD_CMD_WRITE, NBD_CMD_WRITE, NBD_CMD_FLUSH, NBD_CMD_TRIM)
    requests = [Request(None, command, 0, b"", 0, 0) for command in commands]
    timed = RequestLatency()
    timed.on_arrived(requests)
    for batch in (requests[:2], requests[2:]):
        for request in batch:
            timed.on_replied(request)
        timed.on_replies_sent()
    sums = [each.sum_s for each in (timed.read, timed.write, timed.flush, timed.other)]
    assert sums == [0.5, 0.5 + 3.0, 3.0, 3.0]
