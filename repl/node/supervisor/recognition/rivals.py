"""Dialers that keep trying, and never become the peer.

A node dials only while it has no connection. So a dialer that keeps trying, although no handshake
follows, is a second machine with the peer's name. That is the only sign of a copy that runs
release 0.4, or that has the original's address too.
"""

from __future__ import annotations

from typing import Final, NamedTuple

#: The attempts of one series are at most this many reconnect windows apart.
GAP_FACTOR: Final = 2
#: The most hosts that are followed for one volume's peer.
HOSTS_MAX: Final = 8


class _Series(NamedTuple):
    first_s: float
    last_s: float


class Rivals:
    """The attempts since the last handshake of each volume's peer. Times are monotonic."""

    def __init__(self) -> None:
        #: By the volume and the peer, and then by the dialer's host.
        self._series: dict[tuple[str, str], dict[str, _Series]] = {}

    def is_rival(self, volume: str, peer: str, host: str, now_s: float, window_s: float) -> bool:
        """Count an attempt. `window_s` is the time in which the real peer gets connected."""
        hosts = {
            other: series
            for other, series in self._series.get((volume, peer), {}).items()
            if now_s - series.last_s <= GAP_FACTOR * window_s
        }
        first_s = hosts[host].first_s if host in hosts else now_s
        if host in hosts or len(hosts) < HOSTS_MAX:
            hosts[host] = _Series(first_s, now_s)
        self._series[volume, peer] = hosts
        return now_s - first_s > window_s

    def on_connected(self, volume: str, peer: str) -> None:
        self._series.pop((volume, peer), None)
