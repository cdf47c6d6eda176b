"""A heartbeat names a report that etcd has, and confirms it only when it is seen to change."""

import asyncio
import time

import pytest

from repl.cluster.catalogue.model.reports import DOWN_AFTER_S, NodeReport
from repl.cluster.etcd.catalogue import EtcdCatalogue


class FakeClient:
    def __init__(self):
        self.values = {}

    async def put(self, values):
        self.values = self.values | values

    async def read_prefix(self, prefix, _revision=0):
        found = {k.removeprefix(prefix): v for k, v in self.values.items() if k.startswith(prefix)}
        return found, 1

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


class Observed:
    """The node alpha has published a report, and another node has read it once."""

    def __init__(self):
        self.client = FakeClient()
        self.alpha = EtcdCatalogue(self.client, "/repl")
        self.reader = EtcdCatalogue(self.client, "/repl")
        asyncio.run(self.alpha.publish("alpha", "first", NodeReport("1")))
        self.read()

    def read(self):
        asyncio.run(self.reader.poll())
        asyncio.run(self.reader.read_reports())

    def beat(self):
        time.sleep(0.002)  # a heartbeat has the time in milliseconds
        assert asyncio.run(self.alpha.beat("alpha"))

    def confirm(self):
        self.beat()
        self.read()


def test_a_heartbeat_that_a_new_daemon_finds_is_neither_confirmed_nor_down():
    seen = Observed()
    seen.read()
    assert seen.reader.unconfirmed() == {"alpha"}
    assert seen.reader.silent_s(["alpha"])["alpha"] < DOWN_AFTER_S
    seen.confirm()
    assert not seen.reader.unconfirmed()


def test_a_heartbeat_from_before_a_request_does_not_confirm_although_it_is_read_later():
    seen = Observed()
    seen.beat()
    requested_s = time.monotonic()
    seen.read()
    assert seen.reader.unconfirmed(requested_s) == {"alpha"}
    seen.confirm()
    assert not seen.reader.unconfirmed(requested_s)


def test_a_heartbeat_from_a_time_without_etcd_does_not_confirm():
    seen = Observed()
    seen.confirm()
    seen.beat()
    seen.reader.polled_s -= DOWN_AFTER_S
    seen.read()
    assert seen.reader.unconfirmed() == {"alpha"}


def test_a_restored_heartbeat_does_not_confirm():
    seen = Observed()
    backup = seen.client.values
    seen.confirm()
    requested_s = time.monotonic()
    seen.read()
    seen.client.values = backup
    seen.read()
    assert seen.reader.unconfirmed(requested_s) == {"alpha"}


def test_a_heartbeat_does_not_confirm_the_report_before_an_unreadable_one():
    seen = Observed()
    asyncio.run(seen.alpha.publish("alpha", "second", NodeReport("2")))
    seen.client.values["/repl/cluster/reports/alpha"] = "{}"
    seen.confirm()
    assert seen.reader.unconfirmed() == {"alpha"}


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_node_that_finds_an_earlier_heartbeat_of_its_own_knows_of_a_setback(is_restored):
    seen = Observed()
    asyncio.run(seen.reader.publish("beta", "1", NodeReport()))
    if is_restored:
        seen.client.values["/repl/cluster/live/nodes/beta"] = "1 1000.0"
    seen.read()
    assert seen.reader.take_setback() is is_restored


@pytest.mark.parametrize(
    ("stamp", "is_setback"), [("a:6:0", False), ("a:4:0", True), ("b:9:0", True)]
)
def test_a_stamp_that_does_not_follow_the_last_one_is_one_setback(stamp, is_setback):
    seen = Observed()
    for each in ("a:5:0", stamp):
        seen.client.values["/repl/cluster/live/stamp"] = each
        seen.read()
    assert [seen.reader.take_setback() for _ in range(2)] == [is_setback, False]
