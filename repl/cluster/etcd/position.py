"""The measurement of etcd's `LogPosition`, from which the core notices a restore.

One measurement is a linearizable read, the status of the voter that answered it, and another
linearizable read. A voter answers a status call from its own state, which may lag. After the first
read, it has every entry that was committed before that read.

All volumes of a node share the measurements, so their number does not grow with the volumes.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import Any, Final

from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import READ_TIMEOUT_S, EtcdClient, number_in
from repl.core.model.failover import LogPosition

#: How long a measurement is reused for requests that need no fresh one.
REUSE_S: Final = 1.0


class PositionMeter:
    """The last measurement. Two never overlap, so each describes a later moment than the last."""

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._turn = asyncio.Lock()
        self._position: LogPosition | None = None
        self._began_s = self._ended_s = -math.inf

    async def position(self, key: str, *, is_fresh: bool) -> LogPosition | None:
        """Return etcd's position, or None if etcd does not give it. `key` is any readable key.

        is_fresh: use only a measurement that begins after this call.
        """
        asked_s = time.monotonic()
        async with self._turn:
            if self._began_s <= asked_s if is_fresh else self._ended_s < asked_s - REUSE_S:
                began_s = time.monotonic()
                try:
                    self._position = await self._measure(key)
                except EtcdError:
                    self._position = None
                self._began_s, self._ended_s = began_s, time.monotonic()
            return self._position

    async def _measure(self, key: str) -> LogPosition:
        client = self._client
        endpoint, first = await client.read_header(key)
        status = await client.post(endpoint, "/v3/maintenance/status", {}, READ_TIMEOUT_S)
        _, last = await client.read_header(key)
        own, revision = status["header"], _number(first, "revision")
        # Behind a proxy, the status may come from another voter. A voter may also have restarted.
        is_same_voter = all(
            own.get(name) == first.get(name) for name in ("cluster_id", "member_id")
        )
        if not is_same_voter or _number(own, "revision") < revision:
            raise EtcdError(f"{endpoint}: its status is older than its read")
        index = _number(status, "raftIndex")
        # The term is that of the last entry that the voter applied. A voter that has caught up from
        # a snapshot gives its old term and applied index until the next entry.
        has_term = status.get("raftAppliedIndex") == status["raftIndex"]
        return LogPosition(
            cluster_id=_number(first, "cluster_id"),
            term=_number(status, "raftTerm") if has_term else 0,
            raft_index=index,
            revision_before=revision,
            revision_after=_number(last, "revision"),
        )


def _number(fields: dict[str, Any], name: str) -> int:
    if (number := number_in(fields, name)) is None:
        raise EtcdError(f"the answer has no valid {name}")
    return number
