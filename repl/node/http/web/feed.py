"""What the open pages receive: the node's view and the points of the charts, once a second.

Both come from the status that each worker last pushed, so the overview queries no worker.
The view is built once for all pages, and not at all while none is open. In a cluster, they also
get the last reading of the whole cluster, and never wait for the next one. A page that shows one
volume also gets the last answers of that volume's `Watch`.
"""

from __future__ import annotations

import json
import math
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from repl.api.commands import JsonObject
from repl.api.schema import NodeStatus, VolumeStatus
from repl.node.http.event_ring import EventRing
from repl.node.http.web.cluster import ClusterReader, ReadCluster
from repl.node.http.web.history import History
from repl.node.http.web.view import events_of, view_of
from repl.node.http.web.watch import Replicas, Watches

EVENTS_SHOWN: Final = 40
#: Building views may take this share of the time. With very many volumes, updates get rarer.
BUILD_SHARE_MAX: Final = 0.05
_EVERY_EVENT: Final = 1 << 30


class Chart(NamedTuple):
    """Where the points of a page's charts come from."""

    volume: str
    history: History


class Feed:
    """The lines of `GET /live`. `volumes` returns the workers' statuses, and is cheap.

    `read_cluster` is None on a node without a `[cluster]` table.
    """

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        volumes: Callable[[], Iterable[VolumeStatus]],
        events: EventRing,
        read_cluster: ReadCluster | None,
        replicas: Replicas,
    ) -> None:
        self._status = status
        self._volumes = volumes
        self._source = events
        self._events: deque[JsonObject] = deque(maxlen=EVENTS_SHOWN)
        self._cursor = 0
        self._history = History()
        #: When the last sample was taken, on the monotonic clock.
        self.sampled_s = 0.0
        self._view = b""
        self._view_sampled_s = self._next_build_s = -1.0
        self._names: list[str] = []
        self._cluster = ClusterReader(read_cluster) if read_cluster else None
        self._cluster_view: JsonObject | None = None
        self._cluster_line = b""
        self._watches = Watches(replicas)

    def close(self) -> None:
        self._watches.close()
        if self._cluster is not None:
            self._cluster.close()

    def sample(self) -> None:
        """Add a point to the history of each volume."""
        self.sampled_s = round(time.monotonic(), 2)
        self._history.sample(self._volumes(), self.sampled_s)
        self._watches.forget_unused()

    def view_line(self) -> bytes:
        """Return the line with the current view."""
        if self._view_sampled_s != self.sampled_s and time.monotonic() >= self._next_build_s:
            begun_s = time.thread_time()
            status = self._status()
            view = view_of(status, self._recent_events())
            self._view, self._view_sampled_s = _line({"view": view}), self.sampled_s
            served_first = sorted(status["volumes"], key=lambda volume: not volume["serving"])
            self._names = [volume["name"] for volume in served_first]
            cost_s = time.thread_time() - begun_s
            self._next_build_s = time.monotonic() + cost_s / BUILD_SHARE_MAX
        return self._view

    def cluster_line(self) -> bytes:
        """Return the line with the whole cluster, or nothing on a node without one."""
        if self._cluster is not None and (view := self._cluster.view()) is not self._cluster_view:
            self._cluster_view, self._cluster_line = view, _line({"cluster": view})
        return self._cluster_line

    async def open_volume(self, name: str) -> None:
        """Begin the queries for a volume's view, and wait briefly for their answers."""
        await self._watches.of(name).open()

    def volume_lines(self, name: str) -> dict[str, bytes]:
        """Return a line for each part of a volume's view, by the part's name."""
        watch = self._watches.of(name)
        watch.renew()
        parts = {part: reading.to_json() for part, reading in watch.parts().items()}
        events = self._source.after(0, name, _EVERY_EVENT).events[-EVENTS_SHOWN:]
        parts["history"] = events_of(events[::-1])
        return {part: _line({"volume": {part: found}}) for part, found in parts.items()}

    def chart_of(self, wanted: str) -> Chart:
        """Return the chart of the volume `wanted`. Without one, that of a volume that is served."""
        if not wanted:
            return Chart(next(iter(self._names), ""), self._history)
        return Chart(wanted, self._watches.of(wanted).remote_history or self._history)

    def _recent_events(self) -> list[JsonObject]:
        if self._cursor != self._source.last_number:
            self._events.extend(self._source.after(self._cursor, None, _EVERY_EVENT).events)
            self._cursor = self._source.last_number
        return list(reversed(self._events))


class Subscription:
    """What one page has received. `volume` is the volume that it shows, or "" for the overview."""

    def __init__(self, feed: Feed, volume: str) -> None:
        self._feed = feed
        self._volume = volume
        self._sent: dict[str, bytes] = {}
        self._chart: Chart | None = None
        self._last_point_s = -math.inf

    async def open(self) -> None:
        if self._volume:
            await self._feed.open_volume(self._volume)

    def next_update(self) -> bytes:
        """Return the node's view, each other line that has changed, and last the new points."""
        update = [self._feed.view_line()]
        lines = {"cluster": self._feed.cluster_line()}
        if self._volume:
            lines |= self._feed.volume_lines(self._volume)
        update += [line for key, line in lines.items() if line != self._sent.get(key)]
        self._sent = lines
        update.append(self._points_line())
        return b"".join(update)

    def _points_line(self) -> bytes:
        chart = self._feed.chart_of(self._volume)
        is_new = chart != self._chart
        if is_new:
            self._chart = chart
            self._last_point_s = -math.inf
        points = chart.history.after(chart.volume, self._last_point_s)
        if points:
            self._last_point_s = points[-1][0]
        now_s = max(self._feed.sampled_s, self._last_point_s)
        charts = {"volume": chart.volume, "now_s": now_s, "points": points, "is_new": is_new}
        return _line({"charts": charts})


def _line(message: JsonObject) -> bytes:
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"
