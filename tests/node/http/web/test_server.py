"""The page's server over HTTP: its files, who may see it, and its limits."""

import asyncio
import base64
import contextlib
import json
import logging
import re
import ssl

import aiohttp
import pytest
import uvloop

from repl.api.status import read_node
from repl.config.monitoring import web_context
from repl.config.resolver import Endpoint
from repl.node.http.event_ring import EventRing
from repl.node.http.web import connections, server
from repl.node.http.web.access import Access
from repl.node.http.web.feed import Feed
from repl.node.http.web.server import WebServer, read_files
from repl.node.supervisor.listeners.sockets import listen_tcp
from tests.cli import recorded
from tests.node.http.web.replicas import RecordedReplicas
from tests.support.certificates import make_certificates
from tests.support.daemon import PORTS
from tests.support.web import first_view

TOKEN = "correct-horse-battery"
WITH_TOKEN = Access(token=TOKEN.encode())
LOOPS = [asyncio.new_event_loop, uvloop.new_event_loop]
LIVE = b"GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n"


def basic(text):
    return "Basic " + base64.b64encode(text.encode()).decode()


class Served:
    """A running server for a recorded status, and a client."""

    def __init__(self, read_cluster):
        self.port, self.events, self.emitted, self.builds = PORTS.take(), EventRing(), [], 0
        self.volumes = [recorded.volume("r0"), recorded.volume("r1")]
        self._member = {"cluster": {"state": "active", "problems": []}} if read_cluster else {}
        self.paths = []
        self.replicas = RecordedReplicas()
        self.feed = Feed(
            self._status, lambda: self.volumes, self.events, read_cluster, self.replicas
        )
        self.server = WebServer(self.feed, self._emit)
        self.server.files = read_files()
        self.client = aiohttp.ClientSession(f"http://127.0.0.1:{self.port}")
        self.stack = contextlib.AsyncExitStack()

    def _status(self):
        self.builds += 1
        return read_node(recorded.status(*self.volumes) | self._member | {"paths": self.paths})

    def _emit(self, code, _text):
        self.emitted.append(code)

    async def get(self, path, **options):
        return await self.stack.enter_async_context(self.client.get(path, **options))

    async def connect(self, request=b"", **options):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, **options)
        self.stack.callback(writer.close)
        writer.write(request)
        return reader


def run(scenario, loop=uvloop.new_event_loop, read_cluster=None, timeout_s=30):
    async def main():
        served = Served(read_cluster)
        listener = listen_tcp(Endpoint("127.0.0.1", served.port))
        await served.server.start()
        serving = asyncio.create_task(served.server.serve(listener))
        try:
            async with asyncio.timeout(timeout_s), served.client, served.stack:
                await scenario(served)
            assert not serving.done()
        finally:
            serving.cancel()
            await asyncio.wait([serving])
            await served.server.close()
            listener.close()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


async def until_closed(reader):
    with contextlib.suppress(ConnectionError):
        await reader.read()


async def next_of(stream, kind):
    while kind not in (message := json.loads(await stream.content.readline())):
        pass
    return message[kind]


@pytest.fixture(autouse=True)
def _quick_ticks(monkeypatch):
    monkeypatch.setattr(server, "TICK_S", 0.02)


@pytest.mark.parametrize("loop", LOOPS)
def test_page_and_all_that_it_names_are_served_and_nothing_else(loop):
    async def scenario(served):
        pending, seen = {""}, set()
        while pending:
            seen.add(name := pending.pop())
            answer = await served.get(f"/{name}")
            assert answer.status == 200, name
            assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
            named = re.findall(r'(?:src=|href=|from )"(?:\./)?([^"#]+)"', await answer.text())
            pending |= set(named) - seen
        assert seen - {""} == set(read_files()) - {"index.html"}
        for path in ("/server.py", "/..%2Fserver.py", "/v1/status"):
            assert (await served.get(path)).status == 404
        for path in ("/", "/live"):
            async with served.client.post(path) as answer:
                assert answer.status == 405

    run(scenario, loop)


@pytest.mark.parametrize(
    ("access", "headers", "status"),
    [
        (Access(), {"Host": "localhost:8000"}, 200),
        (Access(), {"Host": "[::1]:1"}, 200),
        (Access(), {"Host": "other.example"}, 421),
        (Access(), {"Host": "127.0.0.1.other.example"}, 421),
        (Access(), {"Host": "localhost:1@other.example"}, 421),
        (Access(is_public=True), {"Host": "alpha.example"}, 200),
        (WITH_TOKEN, {}, 401),
        (WITH_TOKEN, {"Authorization": basic(f"me:{TOKEN}"), "Host": "alpha.example"}, 200),
        (WITH_TOKEN, {"Authorization": f"Bearer {TOKEN}"}, 200),
        (WITH_TOKEN, {"Authorization": basic(f"me:{TOKEN[:-1]}")}, 401),
        (WITH_TOKEN, {"Authorization": basic(TOKEN)}, 401),
        (WITH_TOKEN, {"Authorization": "Basic é"}, 401),
        (WITH_TOKEN, {"Authorization": "Bearer é"}, 401),
    ],
)
def test_host_and_token_decide_who_sees_the_page(access, headers, status):
    async def scenario(served):
        served.server.access = access
        for path in ("/", "/live"):
            assert (await served.get(path, headers=headers)).status == status

    run(scenario)


@pytest.mark.parametrize(
    ("access", "is_encrypted", "is_allowed"),
    [
        (Access(), False, False),
        (WITH_TOKEN, False, False),
        (WITH_TOKEN, True, True),
        (Access(is_public=True), False, True),
    ],
)
def test_visitor_from_another_machine_needs_tls_and_the_token(access, is_encrypted, is_allowed):
    headers = {"Host": "localhost", "Authorization": f"Bearer {TOKEN}"}
    assert (access.refusal(headers, "192.0.2.1", is_encrypted) is None) == is_allowed


def test_stream_follows_the_status_and_ends_when_a_token_is_introduced():
    async def scenario(served):
        stream = await served.get("/live?volume=r1")
        assert (await next_of(stream, "charts"))["volume"] == "r1"
        served.volumes = [recorded.alone("r0")]
        for number in range(100):
            served.events.add(f"CODE_{number}", "info", "", {})
        while (view := await next_of(stream, "view"))["verdict"]["level"] == "ok":
            pass
        assert [event["code"] for event in view["events"][:2]] == ["CODE_99", "CODE_98"]
        served.server.access = WITH_TOKEN
        await stream.read()

    run(scenario)


def test_pages_share_one_view_and_a_closed_page_frees_its_place(monkeypatch):
    monkeypatch.setattr(server, "PAGES_MAX", 3)
    monkeypatch.setattr(server, "TICK_S", 1000)

    async def scenario(served):
        pages = [await served.get("/live") for _ in range(6)]
        assert [page.status for page in pages] == [200] * 3 + [503] * 3
        assert (served.builds, served.emitted) == (1, ["WEB_CROWDED"])
        pages[0].close()
        while (await served.get("/live")).status != 200:
            pass

    run(scenario)


def test_silent_connections_make_way_and_do_not_evict_an_open_page(monkeypatch):
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 4)

    async def scenario(served):
        page = await served.get("/live")
        silent = [await served.connect() for _ in range(10)]
        for reader in silent[:7]:
            await until_closed(reader)
        assert (await served.get("/")).status == 200
        served.volumes = []
        while (await next_of(page, "view"))["volumes"]:
            pass
        assert served.emitted == ["WEB_CROWDED"]
        monkeypatch.setattr(connections, "IDLE_S", 0)
        await until_closed(silent[-1])

    run(scenario)


@pytest.mark.parametrize("loop", LOOPS)
def test_tls_connections_may_end_at_any_stage(monkeypatch, tmp_path, loop):
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 3)
    folder = make_certificates(tmp_path / "tls", "alpha")
    trusting = ssl.create_default_context(cafile=folder / "ca.crt")

    async def scenario(served):
        served.server.access = Access(web_context(folder / "alpha.crt", folder / "alpha.key"))
        for _ in range(3):
            await served.connect()
            await until_closed(await served.connect(LIVE))
            with pytest.raises(ssl.SSLError):
                await served.connect(ssl=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            once = b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            assert b"</html>" in await (await served.connect(once, ssl=trusting)).read()
            url = f"https://127.0.0.1:{served.port}/"
            await asyncio.to_thread(first_view, url, context=trusting)
        page = await served.connect(LIVE, ssl=trusting)
        assert b"200" in await page.readline()
        monkeypatch.setattr(connections, "IDLE_S", 0)
        await until_closed(page)

    run(scenario, loop)


@pytest.mark.parametrize("loop", LOOPS)
def test_page_that_reads_nothing_is_closed(monkeypatch, loop):
    monkeypatch.setattr(server, "PAGES_MAX", 1)

    async def scenario(served):
        served.events.add("LONG", "info", "x" * (4 << 20), {})
        stuck = await served.connect(LIVE)
        assert b"200" in await stuck.readline()
        monkeypatch.setattr(connections, "IDLE_S", 0.3)
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                if (await served.get("/live")).status == 200:
                    return

    run(scenario, loop)


def test_malformed_requests_are_refused_without_a_line_in_the_log(caplog):
    async def scenario(served):
        for request in (b"\x16\x03\x01\x02\x00", b"GET / HTTP/1.1\r\nno colon\r\n\r\n"):
            assert b" 400 " in await (await served.connect(request)).readline()

    with caplog.at_level(logging.INFO):
        run(scenario)
    assert not caplog.records
