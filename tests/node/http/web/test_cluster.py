"""The page's part on the whole cluster: its rows for 200 volumes, and a slow or absent etcd."""

import asyncio
import json
import time

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.api.status import read_node
from repl.node.http.web import cluster, server
from repl.node.http.web.cluster import ClusterReader, view_of_cluster
from repl.node.http.web.view import view_of
from tests.cli import recorded
from tests.node.http.web.clusters import COUNT, listed
from tests.node.http.web.test_server import next_of, run


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(server, "TICK_S", 0.02)
    monkeypatch.setattr(cluster, "READ_PAUSE_S", 0.02)
    monkeypatch.setattr(cluster, "READ_PAUSE_S_MAX", 0.02)


def view(reply):
    return view_of_cluster(conform(ClusterStatus, reply))


def column(table, key):
    return [row["cells"][0] if key == "name" else row[key] for row in table["rows"]]


def test_healthy_cluster_has_a_row_for_everything_and_no_advice():
    found = view(listed())
    assert (found["verdict"]["level"], found["advice"]) == ("ok", [])
    assert column(found["volumes"], "level") == ["ok"] * COUNT
    assert column(found["nodes"], "name") == ["alpha", "beta", "delta", "gamma"]
    for table in (found["nodes"], found["volumes"]):
        assert {len(row["cells"]) for row in table["rows"]} == {len(table["heads"])}
    assert len(json.dumps(found)) < 48 << 10


def test_rows_that_need_attention_come_first():
    found = view(listed(down=("gamma", "delta")))
    levels = column(found["volumes"], "level")
    assert levels == ["critical"] * 50 + ["degraded"] * 100 + ["ok"] * 50
    assert [bool(why) for why in column(found["volumes"], "why")] == [e != "ok" for e in levels]
    assert column(found["nodes"], "name")[:2] == ["delta", "gamma"]
    assert column(found["nodes"], "level") == ["critical", "critical", "ok", "ok"]
    assert found["verdict"]["level"] == "critical"


def test_degraded_volume_that_lacks_a_copy_comes_before_one_that_is_in_sync():
    reply = listed()
    reply["volumes"][0] |= {"level": "degraded"}
    reply["volumes"][1] |= {"level": "degraded", "in_sync": False}
    assert column(view(reply)["volumes"], "name")[:3] == ["vol001", "vol000", "vol002"]


def test_machine_that_is_off_is_told_once():
    found = view(listed(down=("gamma",)))
    (message,) = found["messages"]
    assert message["machines"] == ["gamma"]
    assert column(found["volumes"], "is_explained") == [True] * 100 + [False] * 100


def test_causes_stay_few_and_the_other_volumes_tell_theirs_in_their_rows():
    reply = listed()
    for each in reply["volumes"]:
        each |= {
            "level": "degraded",
            "why": f"cause {int(each['id'], 16)}",
            "next": "replctl status",
        }
    found = view(reply)
    assert (len(found["messages"]), found["more_messages"]) == (10, COUNT - 10)
    assert column(found["volumes"], "is_explained").count(True) == 10


def test_without_etcd_no_other_node_is_called_down_and_no_volume_critical():
    found = view(listed(down=("beta", "gamma", "delta")) | {"stale": "no answer"})
    assert found["verdict"]["level"] == "degraded"
    assert column(found["nodes"], "level") == ["unknown"] * 3 + ["ok"]
    assert column(found["volumes"], "level") == ["unknown"] * COUNT
    assert {row["cells"][1] for row in found["volumes"]["rows"]} == {"unknown"}


def test_text_of_other_nodes_is_one_printable_line():
    reply, text = listed(), "a\u202eb\x1b\nc"
    reply["nodes"][0]["zone"] = text
    reply["volumes"][0] |= {"why": text, "next": text}
    for found in (view(reply), view(reply | {"stale": text})):
        rows = [*found["nodes"]["rows"], *found["volumes"]["rows"]]
        texts = [found["verdict"]["sentence"], *(line for _, line in found["advice"])]
        texts += [each for row in rows for each in (*row["cells"], row["why"])]
        assert all(map(str.isprintable, texts))


@pytest.mark.parametrize("member", [{}, {"cluster": {"state": "active", "problems": []}}])
def test_view_of_the_node_says_whether_it_has_a_cluster(member):
    node = read_node(recorded.status(recorded.volume()) | member)
    assert view_of(node, [])["has_cluster"] == bool(member)


class Etcd:
    """Stands in for `read_cluster`. It hangs while `answers` is clear."""

    def __init__(self):
        self.answers, self.reads, self.reply = asyncio.Event(), 0, listed()

    async def __call__(self):
        self.reads += 1
        await self.answers.wait()
        return self.reply


async def messages(stream, count):
    return [json.loads(await stream.content.readline()) for _ in range(count)]


def test_node_without_a_cluster_sends_none():
    async def scenario(served):
        found = await messages(await served.get("/live"), 10)
        assert {kind for each in found for kind in each} == {"view", "charts"}

    run(scenario)


def test_pages_share_one_reading_do_not_wait_for_it_and_get_only_changes():
    etcd = Etcd()

    async def scenario(served):
        await asyncio.sleep(5 * server.TICK_S)
        assert etcd.reads == 0
        streams = [await served.get("/live") for _ in range(3)]
        for stream in streams:
            assert (await next_of(stream, "cluster"))["verdict"]["level"] == "unknown"
            for _ in range(5):
                assert len((await next_of(stream, "view"))["volumes"]) == 2
        assert etcd.reads == 1
        etcd.answers.set()
        for stream in streams:
            assert len((await next_of(stream, "cluster"))["volumes"]["rows"]) == COUNT
        while etcd.reads < 4:
            assert not any("cluster" in each for each in await messages(streams[0], 2))
        etcd.reply = listed(down=("gamma",))
        assert (await next_of(streams[0], "cluster"))["verdict"]["level"] == "degraded"

    run(scenario, read_cluster=etcd)


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_old_reading_is_not_shown_as_current(monkeypatch, fault):
    monkeypatch.setattr(cluster, "OVERDUE_S", 0.5 if fault == "hangs" else 600)

    async def main():
        reported, etcd, until_s = [], Etcd(), time.monotonic() + 30
        asyncio.get_running_loop().set_exception_handler(lambda _, each: reported.append(each))
        reader = ClusterReader(etcd)

        async def wait_until(state):
            while reader.view()["state"] != state:
                assert time.monotonic() < until_s
                await asyncio.sleep(0.01)

        assert reader.view()["state"] == "loading"
        etcd.answers.set()
        await wait_until("current")
        if fault == "hangs":
            etcd.answers.clear()
        else:
            etcd.answers = None
        await wait_until("stale")
        await asyncio.sleep(0)
        assert bool(reported) == (fault == "fails")
        reader.close()

    asyncio.run(main())
