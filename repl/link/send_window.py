"""How many bytes a connection may have on their way: what it has just delivered, and a little more.

A ping waits behind everything that was sent before it, in the process, in the socket and at the
link's bottleneck. The bottleneck's queue also holds the data of other volumes, whose workers know
nothing of each other. The window bounds all of that with one rule:

    window = allowance + the bytes that were delivered within the last horizon

Connections that share a link cannot together deliver more than it carries. So their windows add up
to one horizon of the link's time, plus their allowances, however many they are. An idle connection
has delivered nothing, so it starts again from its allowance. While the link keeps up, the window
doubles with each round trip.

Connections can also take turns, each with a burst that fills a horizon. So bytes that were on their
way for longer than a horizon count for less, in proportion.

This module only computes. `FramedSocket` measures, and holds back what exceeds the window. The data
path's `Pacer` makes clients wait, so that little has to be held back.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

#: The horizon is this part of the lease, and at most `HORIZON_S_MAX`.
HORIZONS_PER_LEASE: Final = 20
HORIZON_S_MAX: Final = 0.1
#: On a long link, the horizon must exceed the round trip, or the window could not grow. It is then
#: this many round trips, up to `STRETCH_MAX` ordinary horizons.
HORIZON_ROUND_TRIPS: Final = 1.5
STRETCH_MAX: Final = 5
SAMPLES_PER_HORIZON: Final = 16

#: The smallest allowance takes 16 ms at 10 Mbit/s.
ALLOWANCE_BYTES_MIN: Final = 20 << 10
#: A link that has proven to be fast gets a larger one, so that a burst after an idle time needs
#: fewer round trips. It is the most that was delivered in a horizon, divided by `ALLOWANCE_PART`.
ALLOWANCE_BYTES_MAX: Final = 64 << 10
ALLOWANCE_PART: Final = 16
#: A delay of so many horizons takes the larger allowance away.
OVERLOAD_HORIZONS: Final = 2
WINDOW_BYTES_MAX: Final = 64 << 20


class _Sample(NamedTuple):
    at_s: float
    sent_bytes: int
    delivered_bytes: int


class SendWindow:
    """The window of one connection. `size_bytes` is as of the last `update`."""

    def __init__(self) -> None:
        self.size_bytes = ALLOWANCE_BYTES_MIN
        self._allowance_bytes = ALLOWANCE_BYTES_MIN
        self._two_segments_bytes = 0
        self._ordinary_horizon_s = HORIZON_S_MAX
        #: The round trip as last reported, and the one that the horizon follows.
        self._reported_round_trip_s = 0.0
        self._round_trip_s = 0.0
        #: The samples of the last horizon, oldest first.
        self._samples: deque[_Sample] = deque()
        #: The samples whose sent bytes are not all delivered, oldest first.
        self._under_way: deque[_Sample] = deque()
        #: How long the bytes that were delivered last had been on their way.
        self._delay_s = 0.0
        self._delivered_bytes = 0
        self._delivered_at_s = 0.0
        #: As of the last `update`: how long data has been on its way without any being delivered.
        self.stalled_s = 0.0

    @property
    def horizon_s(self) -> float:
        """The time whose deliveries count. Data waits about this long on a busy link."""
        ordinary_s = self._ordinary_horizon_s
        stretched_s = min(HORIZON_ROUND_TRIPS * self._round_trip_s, STRETCH_MAX * ordinary_s)
        return max(ordinary_s, stretched_s)

    @property
    def is_grown(self) -> bool:
        """Whether the window is well above its allowance, and so is valid only for a short time."""
        return self.size_bytes > self._least_bytes * 5 // 4

    @property
    def earned_bytes(self) -> int:
        """The part of the window that is above its allowance."""
        return max(0, self.size_bytes - self._least_bytes)

    @property
    def _least_bytes(self) -> int:
        # A receiver may delay its TCP acknowledgement by 40 ms until it has two segments.
        return max(self._allowance_bytes, self._two_segments_bytes)

    def set_lease(self, lease_s: float) -> None:
        """Take the time within which a ping must be answered."""
        self._ordinary_horizon_s = min(lease_s / HORIZONS_PER_LEASE, HORIZON_S_MAX)

    def set_path(self, round_trip_s: float, segment_bytes: int) -> None:
        """Take the shortest round trip of the last minutes, and the size of a TCP segment."""
        self._two_segments_bytes = 2 * segment_bytes
        self._reported_round_trip_s = round_trip_s
        self._round_trip_s = min(self._round_trip_s, round_trip_s)

    def update(self, now_s: float, sent_bytes: int, delivered_bytes: int) -> None:
        """Take the totals that the kernel has accepted, and that the peer's kernel has received.

        Rare calls make the window smaller than it could be, but never larger.
        """
        horizon_s = self.horizon_s
        samples = self._samples
        while samples and samples[0].at_s < now_s - horizon_s:
            samples.popleft()
        if not samples:
            # Only after an idle time may the round trip rise. Under a lasting load it includes the
            # queue, and a horizon that followed it would lengthen that queue, and so itself.
            self._round_trip_s = self._reported_round_trip_s
        if not samples or now_s - samples[-1].at_s >= horizon_s / SAMPLES_PER_HORIZON:
            samples.append(_Sample(now_s, sent_bytes, delivered_bytes))
            if not self._under_way or self._under_way[-1].sent_bytes < sent_bytes:
                self._under_way.append(samples[-1])
        self._measure_delay(now_s, delivered_bytes)
        self._measure_stall(now_s)
        recent_bytes = max(0, delivered_bytes - samples[0].delivered_bytes)
        if self._delay_s > horizon_s:
            recent_bytes = int(recent_bytes * horizon_s / self._delay_s)
        if self._delay_s > OVERLOAD_HORIZONS * horizon_s:
            # The link is no longer as fast as it once was, or more connections share it.
            self._allowance_bytes = ALLOWANCE_BYTES_MIN
        earned_bytes = min(recent_bytes // ALLOWANCE_PART, ALLOWANCE_BYTES_MAX)
        self._allowance_bytes = max(self._allowance_bytes, earned_bytes)
        self.size_bytes = min(self._least_bytes + recent_bytes, WINDOW_BYTES_MAX)

    def _measure_stall(self, now_s: float) -> None:
        if self._under_way:
            self.stalled_s = now_s - max(self._under_way[0].at_s, self._delivered_at_s)
        else:
            self.stalled_s = 0.0

    def _measure_delay(self, now_s: float, delivered_bytes: int) -> None:
        """Find out when the last delivered byte was first seen as sent."""
        under_way = self._under_way
        if delivered_bytes > self._delivered_bytes:
            self._delivered_bytes = delivered_bytes
            self._delivered_at_s = now_s
            while under_way and under_way[0].sent_bytes < delivered_bytes:
                under_way.popleft()
            self._delay_s = now_s - under_way[0].at_s if under_way else 0.0
        while under_way and under_way[0].sent_bytes <= delivered_bytes:
            under_way.popleft()
