"""Which replica is named when clients wait."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from repl.core.model.delays import MEMORY_S, SLOW_S, Delays, furthest_behind, is_crawling

BOTH = ("beta", "gamma")
NODES = st.sets(st.sampled_from(BOTH))
DURATIONS = st.sampled_from([SLOW_S, 5.0, 10.0])


class Load:
    def __init__(self):
        self.delays = Delays()
        self.now_s = 0.0

    def run(self, for_s, behind, slowest_s=0.0, in_sync=BOTH):
        """Take samples for this long. Return the named nodes."""
        for _ in range(int(2 * for_s)):
            self.now_s += 0.5
            self.delays.sample(self.now_s, in_sync, behind, slowest_s)
        return self.delays.slow_nodes

    def request(self, duration_s, behind):
        self.run(duration_s, behind)
        return self.run(0.5, (), duration_s)


@given(st.lists(st.tuples(NODES, st.sampled_from([0.0, 0.1, 1.0])), max_size=20))
def test_no_replica_is_named_while_requests_are_quick(stretches):
    load = Load()
    assert not any(load.run(5, behind, slowest_s) for behind, slowest_s in stretches)


@given(NODES, NODES, DURATIONS, st.integers(0, 15))
def test_exactly_those_are_named_that_slow_requests_wait_for(slow, busy, duration_s, pause_s):
    load = Load()
    for _ in range(4):
        load.run(pause_s, busy)
        named = load.request(duration_s, slow)
    assert named == sorted(slow)


def test_one_hiccup_names_no_replica():
    assert Load().request(5, ["gamma"]) == []


def test_a_replica_stays_named_for_a_minute():
    load = Load()
    load.request(10, ["gamma"])
    assert load.run(MEMORY_S - 1, ["gamma"]) == ["gamma"]
    assert load.run(1, ["gamma"]) == []


def test_a_replica_that_has_left_starts_afresh():
    load = Load()
    load.request(10, ["gamma"])
    assert load.run(0.5, (), in_sync=["beta"]) == []
    assert load.run(0.5, (), 10) == []


@given(st.integers(0, 1000), st.floats(0, 2))
def test_a_queue_like_the_primarys_own_is_not_behind(own_writes, factor):
    assert furthest_behind(own_writes, {"beta": int(own_writes * factor)}) == []


@given(st.integers(0, 100), st.integers(0, 100))
def test_a_much_longer_queue_alone_is_behind(own_writes, other_writes):
    writes = {"beta": other_writes, "gamma": 2 * max(own_writes, other_writes) + 1}
    assert furthest_behind(own_writes, writes) == ["gamma"]


@given(st.integers(1, 64 << 20))
def test_no_queue_crawls_on_a_gigabit_link(queue_bytes):
    assert not is_crawling(1.0, queue_bytes, queue_bytes / 110e6)


def test_only_a_full_queue_crawls():
    assert is_crawling(1.0, 128 * 4096, 0.4)
    assert not is_crawling(0.25, 32 * 4096, 0.4)
