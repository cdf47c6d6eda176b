"""An etcd in memory. It can be down, lose an answer, apply a write late, and be restored."""

import asyncio

from repl.cluster.etcd.causes import EtcdError
from tests.orders.runtime import PROCESS, require_alive, step_done


class MemoryEtcd:
    """It stands in for `EtcdClient`. `on_write` gets the values of each write that is applied."""

    def __init__(self, dice, on_write):
        self._dice, self._on_write = dice, on_write
        self.is_up = True
        self.loss_rate = 0.0
        #: The names of the nodes that do not reach it.
        self.cut_off = set()
        self._values, self._revision = {}, 1
        #: By key: the value and its revision before the write that `on_write` gets.
        self.before_write = {}

    def backup(self):
        return dict(self._values), self._revision

    def keys(self):
        return self._values.keys()

    def restore(self, backup=({}, 1)):
        self._values, self._revision = dict(backup[0]), backup[1]

    async def _travel(self):
        require_alive()
        await asyncio.sleep(self._dice.uniform(0.002, 0.03) if self.is_up else 1.0)
        if not self.is_up or PROCESS.get().name in self.cut_off:
            raise EtcdError("it is down")

    async def read_prefix(self, prefix, after_revision=0):
        await self._travel()
        found = {
            key.removeprefix(prefix): value
            for key, (value, revision) in self._values.items()
            if key.startswith(prefix) and revision > after_revision
        }
        return found, self._revision

    async def put(self, values):
        await self._travel()
        self._store(values)

    async def swap(self, key, expected, value, also=None):
        await self._travel()
        is_heartbeat, also = also is None, also or {}

        def apply():
            if is_equal := self._values.get(key, (None,))[0] == expected:
                self.before_write = dict(self._values)
                self._store({key: value, **also})
                self._on_write({key: text for key, text in also.items() if text is not None})
            return is_equal

        if not is_heartbeat and self._dice.random() < self.loss_rate:
            asyncio.get_running_loop().call_later(self._dice.uniform(0, 2), apply)
            await asyncio.sleep(1.0)
            raise EtcdError("it has not answered")
        is_stored = apply()
        if not is_heartbeat:
            step_done()
        return is_stored

    def _store(self, values):
        self._revision += 1
        self._values |= {key: (value, self._revision) for key, value in values.items()}
        self._values = {key: pair for key, pair in self._values.items() if pair[0] is not None}
