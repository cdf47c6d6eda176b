"""What the open pages receive: the node's view and the points of the charts, once a second.

Both come from the status that each worker last pushed, so a page never queries or delays a worker.
The view is built once for all pages, and not at all while none is open. In a cluster, they also
get the last reading of the whole cluster, and never wait for the next one.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from repl.api.commands import JsonObject
from repl.api.schema import NodeStatus, VolumeStatus
from repl.node.http.event_ring import EventRing
from repl.node.http.web.cluster import ClusterReader, ReadCluster
from repl.node.http.web.history import History
from repl.node.http.web.view import view_of

EVENTS_SHOWN: Final = 40
#: Building views may take this share of the time. With very many volumes, updates get rarer.
BUILD_SHARE_MAX: Final = 0.05
_EVERY_EVENT: Final = 1 << 30


class Feed:
    """The lines of `GET /live`. `volumes` returns the workers' statuses, and is cheap.

    `read_cluster` is None on a node without a `[cluster]` table.
    """

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        volumes: Callable[[], Iterable[VolumeStatus]],
        events: EventRing,
        read_cluster: ReadCluster | None = None,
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

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()

    def sample(self) -> None:
        """Add a point to the history of each volume."""
        self.sampled_s = round(time.monotonic(), 2)
        self._history.sample(self._volumes(), self.sampled_s)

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

    def charted(self, wanted: str) -> str:
        """Return the volume for a page's charts: `wanted` if it exists, else one that is served."""
        return wanted if wanted in self._names else next(iter(self._names), "")

    def points_line(self, volume: str, after_s: float) -> bytes:
        """Return the line with a volume's points after `after_s`."""
        points = self._history.after(volume, after_s)
        return _line({"charts": {"volume": volume, "now_s": self.sampled_s, "points": points}})

    def _recent_events(self) -> list[JsonObject]:
        if self._cursor != self._source.last_number:
            self._events.extend(self._source.after(self._cursor, None, _EVERY_EVENT).events)
            self._cursor = self._source.last_number
        return list(reversed(self._events))


def _line(message: JsonObject) -> bytes:
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"
