"""The first start of a group on a node whose catalogue may be outdated."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from repl.cluster.catalogue.model import groups
from repl.cluster.catalogue.model.reports import ReplicaReport
from repl.cluster.catalogue.requests.answers import Answer
from repl.messages.errors import Refused
from repl.node.supervisor.services import group
from tests.cluster.catalogue import test_groups
from tests.node.supervisor.services.stage import in_loop

cluster = test_groups.cluster


async def clear(catalogue, refresh):
    """Start the services of `db`, beside a `wal` that was rolled back."""
    answer = Answer(ReplicaReport("wal", is_serving=True), takes_writes=True, fork="1/7")

    async def ask(_entry, nodes):
        return dict.fromkeys(nodes, replace(answer, leader_id=catalogue.volume.id))

    status = {"name": "db", "role": "primary", "line": {"id": "1"}}
    worker = SimpleNamespace(last_volume=lambda: status)
    known = group.Cluster(lambda: catalogue.view, ask, refresh)
    opened = group.Group("a", worker, lambda: known, lambda: catalogue.volume.id)
    opened.names = ["wal"]
    try:
        await opened.await_clearance()
    finally:
        await opened.close()


async def without_etcd():
    return "etcd does not answer"


def record(catalogue, fork):
    forks = {catalogue.volume.id: "1", catalogue.catalogue.named("wal").id: fork}
    catalogue.write(groups.with_forks(catalogue.volume, forks))


@in_loop
async def test_a_first_start_waits_for_etcd(cluster, monkeypatch):
    monkeypatch.setattr(group, "LASTING_S", 0)
    with pytest.raises(Refused) as caught:
        await clear(cluster, without_etcd)
    assert "cannot read etcd" in caught.value.why


@in_loop
async def test_a_node_that_has_missed_the_first_start_learns_its_forks(cluster):
    async def refresh():
        record(cluster, "1")
        return ""

    with pytest.raises(Refused) as caught:
        await clear(cluster, refresh)
    assert "rolled back" in caught.value.why


@in_loop
async def test_a_later_start_needs_no_etcd(cluster):
    record(cluster, "1/7")
    await clear(cluster, without_etcd)
