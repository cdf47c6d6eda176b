"""Send windows keep a shared link busy and its queue short. The clock is virtual."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.link.send_window import (
    ALLOWANCE_BYTES_MAX,
    ALLOWANCE_BYTES_MIN,
    WINDOW_BYTES_MAX,
    SendWindow,
)

LEASE_S = 2.0
STEP_S = 0.004
SEGMENT_BYTES = 1448


class Sender:
    """A connection with an endless supply of data."""

    def __init__(self, lease_s: float = LEASE_S, round_trip_s: float = 0.001) -> None:
        self.window = SendWindow()
        self.window.set_lease(lease_s)
        self.window.set_path(round_trip_s, SEGMENT_BYTES)
        self.sent_bytes = 0
        self.delivered_bytes = 0


class Link:
    """A bottleneck with an endless first-in, first-out queue."""

    def __init__(self, mbit_per_s: float, round_trip_s: float = 0.001) -> None:
        self.mbit_per_s = mbit_per_s
        self._round_trip_s = round_trip_s
        self._now_s = 0.0
        self._free_s = 0.0
        #: As (when it is acknowledged, sender, bytes).
        self._under_way: deque[tuple[float, Sender, int]] = deque()
        #: Of the last `run`: the longest time that a ping would have queued, and the busy share.
        self.longest_wait_s = 0.0
        self.used_share = 0.0

    def run(self, senders: Sequence[Sender], seconds: float) -> None:
        """Let the senders fill their windows for this long."""
        bytes_per_s = self.mbit_per_s * 1e6 / 8
        self.longest_wait_s = 0.0
        carried_bytes = 0
        for _ in range(round(seconds / STEP_S)):
            self._now_s += STEP_S
            while self._under_way and self._under_way[0][0] <= self._now_s:
                _, sender, count = self._under_way.popleft()
                sender.delivered_bytes += count
                carried_bytes += count
            for sender in senders:
                self._fill_window(sender, bytes_per_s)
            self.longest_wait_s = max(self.longest_wait_s, self._free_s - self._now_s)
        self.used_share = carried_bytes / (seconds * bytes_per_s)

    def _fill_window(self, sender: Sender, bytes_per_s: float) -> None:
        sender.window.update(self._now_s, sender.sent_bytes, sender.delivered_bytes)
        free_bytes = sender.delivered_bytes + sender.window.size_bytes - sender.sent_bytes
        while free_bytes >= SEGMENT_BYTES:
            count = min(free_bytes, int(bytes_per_s * STEP_S))
            self._free_s = max(self._free_s, self._now_s) + count / bytes_per_s
            self._under_way.append((self._free_s + self._round_trip_s, sender, count))
            sender.sent_bytes += count
            free_bytes -= count


@pytest.mark.parametrize("volumes", [1, 8])
@pytest.mark.parametrize("mbit_per_s", [10, 100, 1000])
def test_a_ping_waits_for_a_small_part_of_the_lease(mbit_per_s: int, volumes: int) -> None:
    link = Link(mbit_per_s)
    link.run([Sender() for _ in range(volumes)], 4)
    assert link.longest_wait_s < LEASE_S / 6


def test_a_ping_is_answered_in_time_beside_forty_volumes_on_the_slowest_link() -> None:
    link = Link(10)
    link.run([Sender() for _ in range(40)], 3)
    assert link.longest_wait_s < LEASE_S / 2


def test_a_short_lease_makes_the_queue_short() -> None:
    link = Link(100)
    link.run([Sender(lease_s=0.5) for _ in range(8)], 2)
    assert link.longest_wait_s < 0.5 / 8


@pytest.mark.parametrize("mbit_per_s", [10, 100, 1000])
def test_volumes_that_each_had_the_link_alone_do_not_flood_it_together(mbit_per_s: int) -> None:
    link = Link(mbit_per_s)
    senders = [Sender() for _ in range(8)]
    for sender in senders:
        link.run([sender], 0.5)
    link.run([], 1)
    link.run(senders, 2)
    assert link.longest_wait_s < LEASE_S / 6


def test_a_link_that_became_slow_while_idle_costs_one_wait_within_the_lease() -> None:
    link = Link(10_000)
    senders = [Sender() for _ in range(8)]
    link.run(senders, 0.5)
    link.run([], 1)
    link.mbit_per_s = 10
    link.run(senders, 2)
    assert link.longest_wait_s < LEASE_S / 3
    link.run(senders, 2)
    assert link.longest_wait_s < LEASE_S / 6


@pytest.mark.parametrize(
    ("mbit_per_s", "round_trip_s"),
    [(10, 0.001), (10_000, 0.001), (1000, 0.02), (1000, 0.08), (100, 0.25)],
)
def test_one_volume_fills_the_link(mbit_per_s: int, round_trip_s: float) -> None:
    link = Link(mbit_per_s, round_trip_s)
    senders = [Sender(round_trip_s=round_trip_s)]
    link.run(senders, 0.2 + 25 * round_trip_s)
    link.run(senders, 2)
    assert link.used_share > 0.97


def test_a_volume_that_starts_late_gets_its_share() -> None:
    link = Link(10)
    first = Sender()
    late = Sender()
    link.run([first], 2)
    link.run([first, late], 3)
    assert late.window.size_bytes > 0.8 * first.window.size_bytes


def test_a_round_trip_that_the_queue_has_lengthened_does_not_lengthen_the_queue() -> None:
    link = Link(100)
    sender = Sender()
    link.run([sender], 1)
    sender.window.set_path(link.longest_wait_s, SEGMENT_BYTES)
    before_s = link.longest_wait_s
    link.run([sender], 2)
    assert link.longest_wait_s < 1.1 * before_s


def test_a_longer_route_is_followed_after_an_idle_time() -> None:
    window = Sender().window
    window.update(0.0, 0, 0)
    window.set_path(0.2, SEGMENT_BYTES)
    window.update(1.0, 0, 0)
    assert window.horizon_s > 0.2


def test_the_window_holds_two_large_segments() -> None:
    window = SendWindow()
    window.set_path(0.0, 65_000)
    window.update(0.0, 0, 0)
    assert window.size_bytes == 130_000


@given(st.lists(st.tuples(st.floats(0, 1), st.integers(0, 1 << 30), st.integers(0, 1 << 30))))
def test_the_window_stays_within_its_limits(steps: list[tuple[float, int, int]]) -> None:
    window = SendWindow()
    now_s = 0.0
    sent_bytes = 0
    for elapsed_s, more_bytes, waiting_bytes in steps:
        now_s += elapsed_s
        sent_bytes += more_bytes
        window.update(now_s, sent_bytes, sent_bytes - waiting_bytes)
        assert ALLOWANCE_BYTES_MIN <= window.size_bytes <= WINDOW_BYTES_MAX
    window.update(now_s + 1, sent_bytes, sent_bytes)
    assert window.size_bytes <= ALLOWANCE_BYTES_MAX


def test_a_stall_counts_neither_an_idle_time_nor_a_slow_delivery():
    window = SendWindow()
    window.update(1.0, 1000, 1000)
    window.update(60.0, 9000, 1000)
    assert window.stalled_s == 0
    window.update(62.0, 9000, 2000)
    assert window.stalled_s == 0
    window.update(65.0, 9000, 2000)
    assert window.stalled_s == 3
