"""The page's part on the whole cluster: reading it in the background, and its JSON.

The words are those of `replctl list`. `static/overview.js` draws them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from repl.api.commands import JsonObject
from repl.api.schema import (
    ClusterMessage,
    ClusterStatus,
    ListedNode,
    ListedVolume,
    VoterStatus,
    conform,
)
from repl.health import cluster_view, disk_view, folding
from repl.health.summaries import Line
from repl.node.http.web.tables import row, table
from repl.node.http.web.texts import presentable
from repl.system.background import spawn

#: The pause between two readings. It grows so that they take at most `READ_SHARE_MAX` of the time.
READ_PAUSE_S: Final = 1.5
READ_PAUSE_S_MAX: Final = 10.0
READ_SHARE_MAX: Final = 0.05
#: A reading is not shown once the next one is overdue by this much, as after a time without pages.
OVERDUE_S: Final = 5.0
#: What the page gets while the first reading runs. It draws placeholders.
UNREAD: Final[JsonObject] = {
    "state": "loading",
    "verdict": {"level": "unknown", "sentence": "Reading the cluster from etcd."},
    "advice": [],
    "messages": [],
    "more_messages": 0,
    "nodes": table(cluster_view.NODE_HEADS, []),
    "disks": table(disk_view.HEADS, []),
    "volumes": table(cluster_view.VOLUME_HEADS, []),
}
#: What it gets if a reading hangs or has failed. It then shows what this node knows by itself.
UNREADABLE: Final[JsonObject] = UNREAD | {
    "state": "stale",
    "verdict": {"level": "unknown", "sentence": "The cluster cannot be read at the moment."},
    "advice": [("Next", "replctl list")],
}

#: Returns the result of `GET /v1/cluster`. It may wait for etcd.
ReadCluster = Callable[[], Awaitable[JsonObject]]


class ClusterReader:
    """The last reading of the cluster, which all pages share. It reads only while one asks."""

    def __init__(self, read: ReadCluster) -> None:
        self._read = read
        self._view = UNREAD
        self._due_s = -math.inf
        self._begun_s = -math.inf
        self._reading: asyncio.Task[None] | None = None

    def view(self) -> JsonObject:
        """Return the last view at once, and begin the next reading if that is due."""
        now_s = time.monotonic()
        if now_s >= self._due_s and (self._reading is None or self._reading.done()):
            self._begun_s = now_s
            self._reading = spawn(asyncio.get_running_loop(), self._renew(), "read the cluster")
        if now_s - self._due_s < OVERDUE_S:
            return self._view
        return UNREAD if now_s - self._begun_s < OVERDUE_S else UNREADABLE

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()

    async def _renew(self) -> None:
        begun_s = time.thread_time()
        view = UNREADABLE
        try:
            view = view_of_cluster(conform(ClusterStatus, await self._read()))
        finally:
            pause_s = max(READ_PAUSE_S, (time.thread_time() - begun_s) / READ_SHARE_MAX)
            self._due_s = time.monotonic() + min(pause_s, READ_PAUSE_S_MAX)
            if view != self._view:  # the feed sends a view again only if it is a new object
                self._view = view


def view_of_cluster(cluster: ClusterStatus) -> JsonObject:
    """Return the verdict, its causes and the tables. The rows that need attention come first."""
    messages = folding.messages(cluster)
    shown = messages[: cluster_view.MESSAGES_MAX]
    explained = {name for each in shown for name in each["volumes"]}
    nodes = sorted(cluster["nodes"], key=lambda node: (node["up"], node["state"] == "active"))
    machines = [_node(cluster, each) for each in nodes]
    machines += map(_witness, cluster_view.witnesses(cluster))
    machines.sort(key=lambda each: each["level"] not in ("critical", "degraded"))
    volumes = sorted(cluster["volumes"], key=_urgency)
    cells = [cluster_view.volume_row(cluster, each) for each in volumes]
    heads, cells = cluster_view.with_labels(cluster_view.VOLUME_HEADS, cells, volumes)
    rows = [
        _volume(cluster, volume, own_cells) | {"is_explained": volume["name"] in explained}
        for volume, own_cells in zip(volumes, cells, strict=True)
    ]
    view = {
        "state": "stale" if cluster["stale"] else "current",
        "verdict": {
            "level": cluster_view.level(cluster).name.lower(),
            "sentence": cluster_view.sentence(cluster),
        },
        "advice": _advice(shown),
        "messages": shown,
        "more_messages": len(messages) - len(shown),
        "nodes": table(cluster_view.NODE_HEADS, machines),
        "disks": table(disk_view.HEADS, map(row, disk_view.rows(cluster))),
        "volumes": table(heads, rows),
    }
    return presentable(view)


def _urgency(volume: ListedVolume) -> tuple[bool, bool, bool]:
    """Among the degraded volumes, put those that lack a copy before those that are in sync."""
    level = volume["level"]
    return level != "critical", level == "ok", level == "degraded" and volume["in_sync"]


def _node(cluster: ClusterStatus, node: ListedNode) -> JsonObject:
    cells = cluster_view.node_row(cluster, node)
    if not cluster_view.is_known(cluster, node):
        return row(cells, "unknown")
    if problem := node.get("problem"):
        return row(cells, "degraded", problem["why"]) | {"code": problem["code"]}
    if not node["up"]:
        return row(cells, "critical")
    return row(cells, "ok" if node["state"] == "active" else "info")


def _witness(voter: VoterStatus) -> JsonObject:
    cells = cluster_view.witness_row(voter)
    if voter["usable"]:
        return row(cells)
    return row(cells, "degraded" if voter["name"] else "unknown", voter["why"])


def _volume(cluster: ClusterStatus, volume: ListedVolume, cells: tuple[str, ...]) -> JsonObject:
    if cluster["stale"]:
        return row(cells, "unknown")
    return row(cells, volume["level"], volume["why"])


def _advice(messages: list[ClusterMessage]) -> list[Line]:
    """Return the messages in the form of a node's `advice`."""
    lines: list[Line] = []
    for message in messages:
        lines.append(("Why", message["sentence"]))
        if message["next"]:
            lines.append(("Next", message["next"]))
    return lines
