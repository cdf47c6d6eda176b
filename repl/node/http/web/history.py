"""The last ten minutes of each volume's throughput and latency, for the page's charts."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from repl.api import activity
from repl.api.activity import Activity, Latency
from repl.api.schema import VolumeStatus

KEPT_S: Final = 600.0

#: The time of the sample; bytes read and written, and requests, each per second; then the 99th
#: percentile in seconds of requests, of the peer and of syncs. `static/charts.js` has this order.
Point = tuple[float, int, int, int, float | None, float | None, float | None]


class History:
    """The points of all volumes. A volume has no point for a time without counters."""

    def __init__(self) -> None:
        self._readings: dict[str, VolumeStatus] = {}
        self._points: dict[str, deque[Point]] = {}

    def sample(self, volumes: Iterable[VolumeStatus], now_s: float) -> None:
        """Add a point for each volume, and forget the volumes that are not among them."""
        before, self._readings = self._readings, {volume["name"]: volume for volume in volumes}
        self._points = {name: self._points.get(name) or deque() for name in self._readings}
        for name, points in self._points.items():
            if name in before and (found := activity.between(before[name], self._readings[name])):
                points.append(_point(now_s, found))
            while points and points[0][0] < now_s - KEPT_S:
                points.popleft()

    def after(self, volume: str, time_s: float) -> list[Point]:
        """Return a volume's points that are newer than `time_s`, oldest first."""
        return [point for point in self._points.get(volume, ()) if point[0] > time_s]


def _point(now_s: float, found: Activity) -> Point:
    return (
        now_s,
        round(found.read_bytes_per_s),
        round(found.write_bytes_per_s),
        round(found.requests_per_s),
        _p99_s(found.request),
        _p99_s(found.peer),
        _p99_s(found.sync),
    )


def _p99_s(latency: Latency | None) -> float | None:
    return None if latency is None else round(latency.p99_s, 6)
