"""Giving etcd this node's report when that has changed, and a heartbeat otherwise."""

from __future__ import annotations

import math
import secrets
import time
from typing import Final

from repl.cluster.catalogue.model import usage
from repl.cluster.catalogue.model.reports import (
    NodeReport,
)
from repl.node.supervisor.catalogue.copy import Copy

HEARTBEAT_S: Final = 2.0


class Publisher:
    """What etcd was last given of this node."""

    def __init__(self, node: str, copy: Copy) -> None:
        self._node = node
        self._copy = copy
        #: The report that etcd was last given, its version, and the time of the last heartbeat.
        self._report = NodeReport()
        self._version = ""
        self._published_s = 0.0
        #: When a report was last written only because the replicas' usage had changed.
        self._usage_published_s = -math.inf

    @property
    def has_news(self) -> bool:
        """Whether the node's report has changed since etcd was given it."""
        return self._copy.own_report != self._report

    @property
    def is_name_taken(self) -> bool:
        """Whether another running machine has this name, so that neither fights for it."""
        return bool(self._version) and not self._copy.etcd.has_report(self._node, self._version)

    async def publish(self) -> None:
        """Write the report or a heartbeat, if one is due. Raises EtcdError."""
        etcd = self._copy.etcd
        report = self._copy.own_report
        if report == NodeReport():
            return
        is_lost = etcd.polled_s > self._published_s and not etcd.has_report(
            self._node, self._version
        )
        is_current = report == self._report and not is_lost
        if is_current and time.monotonic() - self._published_s < HEARTBEAT_S:
            return
        needs_writing = not is_current or self._take_usage_turn(self._report, report)
        # After a mere heartbeat, etcd keeps the usage that it has.
        if needs_writing or not await etcd.beat(self._node):
            version = secrets.token_hex(4)
            await etcd.publish(self._node, version, report)
            self._report = report
            self._version = version
        self._published_s = time.monotonic()

    def _take_usage_turn(self, last: NodeReport, report: NodeReport) -> bool:
        """Return whether to write a report for its usage alone. If so, begin the next pause."""
        now_s = time.monotonic()
        if usage.is_change_due(last, report, now_s - self._usage_published_s):
            self._usage_published_s = now_s
            return True
        return usage.has_become_known_or_unknown(last, report)
