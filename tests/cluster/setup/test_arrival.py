"""A join succeeds only when the machine's voter and daemon have shown that they work."""

import asyncio

import pytest

from repl.cluster.catalogue.model.reports import NodeReport
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.setup import arrival, host
from repl.cluster.setup.description import Machine, new_id
from repl.messages.errors import ReplError
from tests.cluster.etcd.test_heartbeats import FakeClient

REPORT = NodeReport("1", capacity_bytes=1 << 30)


def machine(name):
    return Machine(name, "127.0.0.1", new_id())


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(arrival, "DEADLINE_S", 0.05)
    monkeypatch.setattr(arrival, "POLL_PAUSE_S", 0.01)
    monkeypatch.setattr(host, "is_listening", lambda _address, _port: False)


@pytest.mark.usefixtures("impatient")
def test_a_join_fails_if_its_voter_does_not_listen():
    with pytest.raises(ReplError) as failure:
        arrival.wait_for_voter(machine("witness"))
    assert failure.value.code == "CLUSTER_START_FAILED"


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("has_predecessor", [False, True])
def test_a_join_fails_without_a_new_report_of_its_node(has_predecessor):
    client = FakeClient()
    if has_predecessor:
        asyncio.run(EtcdCatalogue(client, "/repl").publish("beta", "old", REPORT))
    with pytest.raises(ReplError) as failure:
        asyncio.run(arrival.wait_for_report(EtcdCatalogue(client, "/repl"), "beta", []))
    assert failure.value.code == "CLUSTER_START_FAILED"


def test_a_join_returns_when_its_node_reports():
    async def scenario():
        client = FakeClient()
        reader = EtcdCatalogue(client, "/repl")
        await reader.poll()
        await EtcdCatalogue(client, "/repl").publish("beta", "new", REPORT)
        await arrival.wait_for_report(reader, "beta", [])
        assert reader.reports["beta"] == REPORT

    asyncio.run(scenario())


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(("name", "warns"), [("alpha", False), ("gamma", True)])
def test_without_a_majority_only_a_node_that_has_no_vote_is_warned(name, warns):
    voters = [machine(each) for each in ("alpha", "beta", "witness")]
    assert bool(arrival.wait_listed(voters, machine(name))) is warns
