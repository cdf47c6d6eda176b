"""When a node takes other voters than those of its configuration, and what it stores."""

import asyncio
from dataclasses import replace

import pytest
import uvloop

from repl.cluster.etcd import moved_votes, voters
from repl.cluster.etcd.client import EtcdClient
from repl.config.addresses import Address
from repl.config.failover import Endpoint, FailoverSettings


def urls(*numbers):
    return [f"https://10.0.0.{each}:7791" for each in numbers]


SETTINGS = FailoverSettings(
    "etcd", tuple(Endpoint(Address(f"10.0.0.{each}", 7791), True) for each in (1, 2, 3))
)


class Scripted(EtcdClient):
    """Sends nothing. The endpoints in `telling` list `members`, and the others the first voters."""

    def __init__(self, members, has_mark, telling, cluster_id):
        super().__init__([], None)
        self.script, self.count = (members, has_mark, telling, cluster_id), 0

    async def get(self, *_arguments):
        return ""

    async def post(self, endpoint, path, body, timeout_s):
        members, has_mark, telling, cluster_id = self.script
        if endpoint not in telling:
            members, cluster_id = urls(1, 2, 3), "7"
        self._cluster_ids[endpoint] = cluster_id
        self.count += 1
        listed = [{"ID": url, "name": "n", "clientURLs": [url] if url else []} for url in members]
        answer = {"header": {"cluster_id": cluster_id}, "leader": "1", "members": listed}
        return answer | ({"kvs": [{"key": body["key"]}]} if has_mark and "key" in body else {})


@pytest.mark.parametrize(
    ("stored", "members", "has_mark", "telling", "cluster_id", "is_followed"),
    [
        ((), urls(1, 2, 4), True, urls(1, 2, 4), "7", True),
        ((), urls(1, 2, 3, 4), True, urls(1, 2, 3, 4), "7", True),
        (urls(1, 2, 4), urls(1, 2, 3), False, urls(1, 2, 3), "7", True),  # after a rebuild
        ((), urls(1, 2, 4), False, urls(1, 2, 4), "7", False),  # an operator's own etcd
        ((), urls(1, 4, 5), True, urls(1), "8", False),  # another cluster
        ((), urls(1, 2), True, urls(1, 2), "7", False),
        ((), [*urls(1, 2), ""], True, urls(1, 2), "7", False),
        ((), [*urls(1, 2), "http://10.0.0.4:7791"], True, urls(1, 2), "7", False),
    ],
)
def test_node_follows_only_a_marked_list_of_its_own_cluster(
    monkeypatch, stored, members, has_mark, telling, cluster_id, is_followed
):
    monkeypatch.setattr(voters, "POLL_INTERVAL_S", 0)

    async def scenario():
        client, kept = Scripted(members, has_mark, telling, cluster_id), []
        watch = voters.VoterWatch(client, SETTINGS, lambda *_, **__: None, stored, kept.append)
        running = asyncio.create_task(watch.run())
        while client.count < 100 and not running.done():
            await asyncio.sleep(0)
        assert running.cancel()
        await client.close()
        assert kept == [members] * is_followed
        used = [each["endpoint"] for each in watch.voters()]
        assert used == (members if is_followed else urls(1, 2, 3))

    uvloop.run(scenario())


def test_stored_voters_count_only_for_their_configuration(tmp_path):
    moved_votes.store(tmp_path, SETTINGS, urls(1, 2, 4))
    assert moved_votes.load(tmp_path, SETTINGS) == urls(1, 2, 4)
    assert moved_votes.load(tmp_path, replace(SETTINGS, prefix="/other")) == urls(1, 2, 3)
    (file,) = tmp_path.iterdir()
    for damaged in (file.read_text().replace("https", "http"), "[", "[]"):
        file.write_text(damaged)
        assert moved_votes.load(tmp_path, SETTINGS) == urls(1, 2, 3)


@pytest.mark.parametrize(
    ("names", "down", "advised"),
    [("abc", "", "a"), ("abc", "a", "a"), ("abc", "b", "b"), ("abcde", "b", "a"), ("bcd", "b", "")],
)
def test_drain_names_the_vote_that_has_to_move(names, down, advised):
    listed = [{"name": each, "endpoint": "", "usable": each not in down} for each in names]
    notes = voters.leaving_notes(listed, "a", voters.Absence.FOR_GOOD)
    assert "".join(each.rpartition("--from ")[2] for each in notes) == advised


@pytest.mark.parametrize(("down", "is_warned"), [("", False), ("b", True)])
def test_drain_for_a_reboot_tells_of_the_votes_only_if_the_majority_is_at_stake(down, is_warned):
    listed = [{"name": each, "endpoint": "", "usable": each not in down} for each in "abc"]
    assert bool(voters.leaving_notes(listed, "a", voters.Absence.REBOOT)) == is_warned
