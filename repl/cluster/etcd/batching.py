"""Reads of many volumes that share one request, so that etcd's load does not grow with them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeVar

from repl.cluster.etcd.client import EtcdClient

#: A read waits this long for others. With few volumes there are none to wait for.
WAIT_S_PER_VOLUME: Final = 0.005
WAIT_S_MAX: Final = 0.5
#: etcd's default limit on the operations of a transaction is 128.
KEYS_MAX: Final = 100

Read = TypeVar("Read")


class SharedReads(Generic[Read]):
    """The reads that wait for others. `start` gets each batch, and the loop's time of its first.

    Each read is linearizable, because its request is sent after it has begun.
    """

    def __init__(self, start: Callable[[list[Read], float], None]) -> None:
        self._start = start
        self._reads: list[Read] = []
        self._began_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, read: Read, volumes: int) -> None:
        """Add a read to the next batch. The more `volumes` the node has, the longer that waits."""
        if not self._reads:
            loop = asyncio.get_running_loop()
            self._began_s = loop.time()
            self._timer = loop.call_later(min(volumes * WAIT_S_PER_VOLUME, WAIT_S_MAX), self._end)
        self._reads.append(read)
        if len(self._reads) == KEYS_MAX:
            self._end()

    def _end(self) -> None:
        reads = self._reads
        self.close()
        self._start(reads, self._began_s)

    def close(self) -> None:
        """Drop the reads that wait."""
        self._reads = []
        if self._timer is not None:
            self._timer.cancel()


async def read_all(client: EtcdClient, keys: Sequence[str]) -> dict[str, str]:
    """Return the values of those keys that exist, from one request. Raises EtcdError."""
    if len(keys) > 1:
        return await client.read_keys(keys)
    value = await client.read(keys[0])
    return {} if value is None else {keys[0]: value}
