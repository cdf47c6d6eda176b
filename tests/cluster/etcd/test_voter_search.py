"""Which voters a node takes after it has missed moves, and what it advises if it takes none."""

import asyncio
from dataclasses import dataclass, replace

import pytest
import uvloop

from repl.cluster.etcd import moved_votes, voters
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.cluster.etcd.voter_search import VoterSearch
from repl.config.addresses import Address
from repl.config.failover import Endpoint
from tests.cluster.etcd.test_moved_votes import SETTINGS, urls


@dataclass(frozen=True)
class Etcd:
    """A cluster. Its machines are the last numbers of their addresses."""

    members: tuple[int, ...]
    running: tuple[int, ...]
    cluster_id: str = "7"
    has_mark: bool = True
    has_majority: bool = True


class Scripted(EtcdClient):
    """Sends nothing, and answers for the running members of these clusters."""

    def __init__(self, clusters):
        super().__init__([], None)
        self.clusters = {url: each for each in clusters for url in urls(*each.running)}

    async def get(self, *_arguments):
        return ""

    async def post(self, endpoint, path, body, timeout_s):
        etcd = self.clusters.get(endpoint)
        if etcd is None or ("key" in body and not etcd.has_majority):
            raise EtcdError(f"{endpoint}: no answer")
        self._cluster_ids[endpoint] = etcd.cluster_id
        listed = [{"ID": url, "name": "n", "clientURLs": [url]} for url in urls(*etcd.members)]
        answer = {"header": {"cluster_id": etcd.cluster_id}, "leader": "1", "members": listed}
        if etcd.has_mark and "key" in body:
            answer["kvs"] = [{"key": body["key"]}]
        return answer


@dataclass
class Outcome:
    endpoints: list[str]
    kept_ids: list[str]
    advice: str


@pytest.fixture
def watched(monkeypatch):
    """A function that runs the watch of a node with the voters 1 to 3, in a catalogue of five."""
    for name in ("POLL_INTERVAL_S", "RETRY_INTERVAL_S", "SEARCH_INTERVAL_S"):
        monkeypatch.setattr(voters, name, 0)

    async def scenario(clusters, last_id):
        client = Scripted(clusters)
        kept_ids = []
        search = VoterSearch(client, "beta", kept_ids.append)
        search.cluster_id = last_id
        search.node_addresses = lambda: ["", "name:7790", "10.0.0.4:7790", "10.0.0.5:7790"]
        watch = voters.VoterWatch(client, SETTINGS, lambda *_, **__: None, search=search)
        running = asyncio.create_task(watch.run())
        for _ in range(200):
            await asyncio.sleep(0)
        assert running.cancel()
        await client.close()
        advice = next((str(each.advice) for each in watch.blockers()), "")
        return Outcome([each["endpoint"] for each in watch.voters()], kept_ids, advice)

    return lambda *clusters, last_id="7": uvloop.run(scenario(clusters, last_id))


TWO_MOVED = Etcd(members=(1, 4, 5), running=(1, 4, 5))


@pytest.mark.parametrize(
    "etcd",
    [TWO_MOVED, Etcd(members=(1, 2, 4), running=(1, 4)), Etcd(members=(4, 5, 6), running=(4, 6))],
)
def test_node_takes_the_voters_of_the_cluster_that_it_last_used(watched, etcd):
    assert watched(etcd).endpoints == urls(*etcd.members)


@pytest.mark.parametrize(
    "clusters",
    [
        [replace(TWO_MOVED, cluster_id="8")],
        [replace(TWO_MOVED, has_mark=False)],
        [replace(TWO_MOVED, has_majority=False)],
        [Etcd(members=(1, 4), running=(1, 4))],
        # Two former voters have come back after a rebuild.
        [Etcd((1, 4, 5), (4, 5)), Etcd((1, 2, 3), (1,), cluster_id="8", has_mark=False)],
    ],
)
def test_node_keeps_its_voters_if_the_others_are_in_doubt(watched, clusters):
    assert watched(*clusters).endpoints == urls(1, 2, 3)


@pytest.mark.parametrize("last_id", ["", "8"])
def test_node_that_cannot_verify_the_voters_advises_only_the_join(watched, last_id):
    advice = watched(TWO_MOVED, last_id=last_id).advice
    assert advice.endswith("replctl cluster join --overwrite DIR/beta.tgz")
    assert "systemctl" not in advice


def test_node_that_finds_no_voter_advises_the_join_second(watched):
    advice = watched().advice
    assert advice.index("systemctl start") < advice.index("cluster join")


@pytest.mark.parametrize(("running", "kept_ids"), [((1, 2), ["8"]), ((1,), [])])
def test_node_stores_only_an_id_that_most_of_its_voters_give(watched, running, kept_ids):
    assert watched(Etcd((1, 2, 3), running, cluster_id="8")).kept_ids == kept_ids


def test_stored_id_counts_only_for_its_configuration(tmp_path):
    moved_votes.store_cluster_id(tmp_path, SETTINGS, "7")
    assert moved_votes.load_cluster_id(tmp_path, SETTINGS) == "7"
    assert moved_votes.load_cluster_id(tmp_path, replace(SETTINGS, prefix="/other")) == ""


def test_node_with_an_etcd_of_the_operator_does_not_search():
    elsewhere = tuple(Endpoint(Address(f"10.0.0.{each}", 2379), True) for each in (1, 2, 3))
    assert moved_votes.can_move(SETTINGS)
    assert not moved_votes.can_move(replace(SETTINGS, endpoints=elsewhere))
    assert not moved_votes.can_move(replace(SETTINGS, user="repl"))
