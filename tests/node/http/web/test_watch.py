"""A volume's view: which node is asked and how often, and what a page gets if none answers."""

import asyncio
import json

import pytest

from repl.node.http.web import reading, server, watch
from tests.node.http.web.test_server import run

PARTS = {"status", "usage", "snapshots", "backups", "settings"}


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(server, "TICK_S", 0.01)
    monkeypatch.setattr(watch, "STATUS_PAUSE_S", 0.005)
    monkeypatch.setattr(watch, "FIRST_ANSWER_S", 0.005)


class OpenPage:
    """What a page has received about its volume."""

    def __init__(self, stream):
        self._stream = stream
        self.parts = {}
        self.charts = None

    @classmethod
    async def of(cls, served, name="db"):
        return cls(await served.get(f"/live?volume={name}"))

    async def update(self):
        while "charts" not in (message := json.loads(await self._stream.content.readline())):
            self.parts |= message.get("volume", {})
        self.charts = message["charts"]

    async def until(self, state, *parts):
        await self.update()
        while any(self.parts[each]["state"] != state for each in parts):
            await self.update()

    def names(self, part):
        return [row["cells"][0] for row in self.parts[part]["content"]["rows"]]


def test_volume_without_a_replica_here_has_every_part():
    async def scenario(served):
        page = await OpenPage.of(served)
        await page.until("current", *PARTS)
        assert page.parts["status"]["content"]["node"] == "beta"
        assert page.names("usage") == ["beta", "gamma"]
        assert page.names("snapshots")[:2] == ["hourly-12", "hourly-11"]
        assert page.names("settings") == ["cache", "start", "clients"]
        stores = page.parts["backups"]["content"]["stores"]
        assert [len(each["rows"]) for each in stores] == [2, 0]

    run(scenario)


def test_charts_count_the_requests_on_the_node_that_serves():
    async def scenario(served):
        page = await OpenPage.of(served)
        await page.update()
        while not page.charts["points"]:
            await page.update()
        assert page.charts["points"][0][2] > 0

    run(scenario)


def test_charts_begin_anew_when_another_node_answers():
    async def scenario(served):
        page = await OpenPage.of(served)
        await page.until("current", "status")
        served.replicas.down = {"beta"}
        await page.update()
        while not page.charts["is_new"]:
            await page.update()
        assert page.parts["status"]["content"]["node"] == "gamma"

    run(scenario)


def test_overview_asks_no_node():
    async def scenario(served):
        page = OpenPage(await served.get("/live"))
        for _ in range(3):
            await page.update()
        assert served.replicas.asked == []

    run(scenario)


def test_pages_share_one_listing_until_the_status_shows_a_newer_backup():
    async def scenario(served):
        replicas = served.replicas
        for _ in range(3):
            page = await OpenPage.of(served)
            await page.until("current", "backups")
        assert replicas.asked.count(("beta", "backup-list")) == 1
        replicas.changed["backup"]["last_id"] = "newer"
        while replicas.asked.count(("beta", "backup-list")) < 2:
            await page.update()

    run(scenario)


def test_store_that_hangs_holds_up_no_other_part():
    async def scenario(served):
        served.replicas.hanging = {"backup-list"}
        page = await OpenPage.of(served)
        await page.until("current", *PARTS - {"backups"})
        assert page.parts["backups"]["state"] == "loading"

    run(scenario)


def test_usage_on_a_node_that_is_down_is_unknown():
    async def scenario(served):
        served.replicas.down = {"gamma"}
        page = await OpenPage.of(served)
        await page.until("current", "usage")
        assert [row["level"] for row in page.parts["usage"]["content"]["rows"]] == ["ok", "unknown"]

    run(scenario)


def test_status_that_is_overdue_is_stale(monkeypatch):
    async def scenario(served):
        page = await OpenPage.of(served)
        await page.until("current", "status")
        monkeypatch.setattr(reading, "OVERDUE_S", 0.02)
        served.replicas.hanging = {"status"}
        await page.until("stale", "status")

    run(scenario)


def test_failure_keeps_the_last_content_and_ends_when_a_node_answers():
    async def scenario(served):
        page = await OpenPage.of(served)
        await page.until("current", "status")
        served.replicas.down = {"beta", "gamma"}
        await page.until("failed", "status")
        assert page.parts["status"]["error"]["code"] == "NODE_UNREACHABLE"
        assert page.parts["status"]["content"]["name"] == "db"
        served.replicas.down = set()
        await page.until("current", "status")

    run(scenario)


def test_unknown_volume_is_an_error_and_asks_no_node():
    async def scenario(served):
        served.replicas.nodes = []
        page = await OpenPage.of(served, "gone")
        await page.until("failed", "status")
        assert page.parts["status"]["error"]["code"] == "NO_SUCH_VOLUME"
        assert served.replicas.asked == []

    run(scenario)


def test_answer_that_cannot_be_understood_fails_only_its_part():
    async def scenario(served):
        reported = []
        asyncio.get_running_loop().set_exception_handler(lambda _, each: reported.append(each))
        served.replicas.results["snapshots"] = {}
        page = await OpenPage.of(served)
        await page.until("failed", "snapshots")
        await page.until("current", *PARTS - {"snapshots"})
        assert reported

    run(scenario)


def test_number_of_watches_is_bounded(monkeypatch):
    monkeypatch.setattr(watch, "WATCHES_MAX", 2)
    watches = watch.Watches(None)
    first = watches.of("a")
    second = watches.of("b")
    watches.of("c")
    assert watches.of("b") is second
    assert watches.of("a") is not first
