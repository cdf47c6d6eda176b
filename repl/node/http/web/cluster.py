"""The page's part on the whole cluster: reading it in the background, and its JSON.

The words are those of `replctl list`. `static/cluster.js` draws them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from repl.api import cluster_view
from repl.api.commands import JsonObject
from repl.api.schema import ClusterStatus, ListedNode, ListedVolume, conform
from repl.api.summaries import Line
from repl.messages.sanitize import one_line
from repl.system.background import spawn

#: The pause between two readings. It grows so that they take at most `READ_SHARE_MAX` of the time.
READ_PAUSE_S: Final = 1.5
READ_PAUSE_S_MAX: Final = 10.0
READ_SHARE_MAX: Final = 0.05
#: A reading is not shown once the next one is overdue by this much, as after a time without pages.
OVERDUE_S: Final = 5.0
#: What the page shows until it has a current reading.
UNREAD: Final[JsonObject] = {
    "verdict": {"level": "unknown", "sentence": "Reading the cluster from etcd."},
    "advice": [],
    "nodes": {"heads": cluster_view.NODE_HEADS, "rows": []},
    "volumes": {"heads": cluster_view.VOLUME_HEADS, "rows": []},
}

#: Returns the result of `GET /v1/cluster`. It may wait for etcd.
ReadCluster = Callable[[], Awaitable[JsonObject]]


class ClusterReader:
    """The last reading of the cluster, which all pages share. It reads only while one asks."""

    def __init__(self, read: ReadCluster) -> None:
        self._read = read
        self._view = UNREAD
        self._due_s = -math.inf
        self._reading: asyncio.Task[None] | None = None

    def view(self) -> JsonObject:
        """Return the last view at once, and begin the next reading if that is due."""
        late_s = time.monotonic() - self._due_s
        if late_s >= 0 and (self._reading is None or self._reading.done()):
            self._reading = spawn(asyncio.get_running_loop(), self._renew(), "read the cluster")
        return self._view if late_s < OVERDUE_S else UNREAD

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()

    async def _renew(self) -> None:
        begun_s, view = time.thread_time(), UNREAD
        try:
            view = view_of_cluster(conform(ClusterStatus, await self._read()))
        finally:
            pause_s = max(READ_PAUSE_S, (time.thread_time() - begun_s) / READ_SHARE_MAX)
            self._due_s = time.monotonic() + min(pause_s, READ_PAUSE_S_MAX)
            if view != self._view:  # the feed sends a view again only if it is a new object
                self._view = view


def view_of_cluster(cluster: ClusterStatus) -> JsonObject:
    """Return the verdict, its causes and two tables. The rows that need attention come first."""
    advice: list[Line] = []
    for names, why, step in cluster_view.explanations(cluster):
        advice += [("Why", one_line(f"{names}: {why}"))]
        advice += [("Next", one_line(step))] if step else []
    if cluster["stale"]:
        advice = [("Next", "replctl failover status")]
    nodes = sorted(cluster["nodes"], key=lambda node: (node["up"], node["state"] == "active"))
    witnesses = [
        _row(cluster_view.witness_row(each), "ok" if each["usable"] else "degraded", each["why"])
        for each in cluster_view.witnesses(cluster)
    ]
    volumes = cluster["volumes"]
    rows = [cluster_view.volume_row(cluster, each) for each in volumes]
    heads, rows = cluster_view.with_labels(cluster_view.VOLUME_HEADS, rows, volumes)
    return {
        "verdict": {
            "level": cluster_view.level(cluster).name.lower(),
            "sentence": one_line(cluster_view.sentence(cluster)),
        },
        "advice": advice,
        "nodes": {
            "heads": cluster_view.NODE_HEADS,
            "rows": [_node(cluster, each) for each in nodes] + witnesses,
        },
        "volumes": {
            "heads": heads,
            "rows": [_volume(cluster, *each) for each in zip(volumes, rows, strict=True)],
        },
    }


def _node(cluster: ClusterStatus, node: ListedNode) -> JsonObject:
    level = "critical" if not node["up"] else "ok" if node["state"] == "active" else "info"
    why = problem["why"] if (problem := node.get("problem")) else ""
    if not cluster_view.is_known(cluster, node):
        level, why = "unknown", ""
    return _row(cluster_view.node_row(cluster, node), "degraded" if why else level, why)


def _volume(cluster: ClusterStatus, volume: ListedVolume, cells: tuple[str, ...]) -> JsonObject:
    if cluster["stale"]:
        return _row(cells, "unknown", "")
    return _row(cells, volume["level"], volume["why"])


def _row(cells: tuple[str, ...], level: str, why: str) -> JsonObject:
    """Describe a row. Its first cell is a name, and its second the words for `level`."""
    return {"cells": [one_line(cell) for cell in cells], "level": level, "why": one_line(why)}
