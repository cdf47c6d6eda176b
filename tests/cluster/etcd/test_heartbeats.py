"""A heartbeat names a report only while etcd has that report."""

import asyncio

from repl.cluster.catalogue.reports import NodeReport
from repl.cluster.etcd.catalogue import EtcdCatalogue


class FakeClient:
    def __init__(self):
        self.values = {}

    async def put(self, values):
        self.values = self.values | values

    async def swap(self, key, expected, value):
        if is_equal := self.values.get(key) == expected:
            await self.put({key: value})
        return is_equal


def test_no_heartbeat_outlives_its_report_when_etcd_goes_back():
    async def scenario():
        client = FakeClient()
        etcd = EtcdCatalogue(client, "/repl")
        await etcd.publish("alpha", "old", NodeReport("1"))
        for former in (client.values, {}):
            await etcd.publish("alpha", "new", NodeReport("2"))
            assert await etcd.beat("alpha") and await etcd.beat("alpha")
            client.values = former
            assert not await etcd.beat("alpha") and client.values == former

    asyncio.run(scenario())
