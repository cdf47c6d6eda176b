"""Rates and quantiles between two readings of a volume's status."""

import pytest

from repl.api.activity import KINDS, Latency, between, quantile

BOUNDS_S = [0.001, 0.01, 0.1]


def reading(clock_s, written=0, pid=7, name="r0", **histograms):
    """Return a volume's status. Each further keyword is a kind, with its counts and their sum."""
    latency = {"clock_s": clock_s, "bounds_s": BOUNDS_S}
    for kind in KINDS:
        counts, sum_s = histograms.get(kind, ([0, 0, 0, 0], 0.0))
        latency[kind] = {"counts": counts, "sum_s": sum_s}
    nbd = {"bytes_read": 0, "bytes_written": written, "requests": written // 100}
    return {"name": name, "worker_pid": pid, "latency": latency, "nbd": nbd}


@pytest.mark.parametrize(
    ("share", "counts", "expected_s"),
    [
        (0.5, [10, 0, 0, 0], 0.0005),
        (0.5, [0, 0, 4, 0], 0.055),
        (0.99, [98, 2, 0, 0], 0.0055),
        (0.5, [5, 0, 5, 0], 0.001),
        (0.99, [1, 0, 0, 9], 0.1),
    ],
)
def test_quantile_is_interpolated_within_its_bucket(share, counts, expected_s):
    assert quantile(share, BOUNDS_S, counts) == pytest.approx(expected_s)


def test_only_the_interval_counts():
    before = reading(10.0, 1000, write=([0, 0, 0, 50], 500.0))
    after = reading(12.0, 5000, write=([0, 0, 4, 50], 500.25), flush=([4, 0, 0, 0], 0.0))
    found = between(before, after)
    assert (found.write_bytes_per_s, found.read_bytes_per_s, found.requests_per_s) == (2000, 0, 20)
    assert found.write == Latency(2, 0.0625, pytest.approx(0.055), pytest.approx(0.0991))
    assert (found.request.per_s, found.request.median_s) == (4, 0.001)
    assert found.read is found.peer is None


@pytest.mark.parametrize(
    "after",
    [
        pytest.param(reading(11.0, pid=8, sync=([9, 0, 0, 0], 0.0)), id="new worker"),
        pytest.param(reading(11.0), id="volume opened again"),
        pytest.param(reading(10.0, sync=([1, 0, 0, 0], 0.0)), id="silent worker"),
        pytest.param({"worker_pid": 7}, id="closed, or an older daemon"),
    ],
)
def test_readings_that_cannot_be_compared_give_nothing(after):
    assert between(reading(10.0, sync=([1, 0, 0, 0], 0.0)), after) is None
