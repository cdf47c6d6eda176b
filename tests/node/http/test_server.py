"""The control API over its Unix socket: routes, errors in JSON, timeouts, and bugs that stay small.

The backend is a recording one; what a real daemon answers is tests/node's business.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

import repl
from repl.api.commands import COMMANDS, JsonObject, caller_gone
from repl.api.declaration import Command, arguments_of
from repl.messages.errors import NoSuchThing, Refused, TimedOut
from repl.node.http.event_ring import EventRing
from repl.node.http.events import EventStreams
from repl.node.http.server import BODY_BYTES_MAX, ControlServer
from repl.node.supervisor.listeners.sockets import listen_unix
from repl.node.worker.main import Caller
from repl.system import build
from tests.support.patience import PATIENCE

DEADLINE_S = 30.0 * PATIENCE
VOLUME = {"name": "r0", "role": "primary"}


class RecordingBackend:
    """Answers volume r0 and notes what it was asked."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, JsonObject]] = []
        self.with_caller: list[str] = []
        self.failure: Exception | None = None

    async def status(self) -> JsonObject:
        return {
            "node": "alpha",
            "version": repl.__version__,
            "build": build.kind(),
            "volumes": [VOLUME],
        }

    def last_status(self) -> JsonObject:
        raise NotImplementedError

    async def volume(self, name: str) -> JsonObject:
        if name != "r0":
            raise NoSuchThing(
                f"there is no volume {name}", "it is not configured", "replctl status"
            )
        return VOLUME

    async def run(self, command: Command, name: str, caller_fd: int | None) -> JsonObject:
        await self.volume(name or "r0")
        verb = command.verb
        if caller_fd is not None:
            # As a worker does: the server may not have seen yet that they hung up.
            if not Caller(caller_fd, math.inf).is_waiting():
                raise caller_gone(verb)
            self.with_caller.append(verb)
        self.asked.append((name, verb, vars(command)))
        if self.failure is not None:
            raise self.failure
        return {"did": verb}


class Asker:
    """Sends requests; returns status and body."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def get(self, path: str) -> tuple[int, Any]:
        async with self._session.get(f"http://repld{path}") as answer:
            return answer.status, await answer.json()

    async def post(self, path: str, body: bytes = b"") -> tuple[int, Any]:
        async with self._session.post(f"http://repld{path}", data=body) as answer:
            return answer.status, await answer.json()


def order_and_leave(control: Path, path: str, body: bytes) -> None:
    """Send a whole request, and close without waiting for its answer."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(control))
        head = f"POST {path} HTTP/1.1\r\nHost: repld\r\nContent-Length: {len(body)}\r\n\r\n"
        sock.sendall(head.encode() + body)


@asynccontextmanager
async def served(folder: Path, backend: RecordingBackend) -> AsyncIterator[Asker]:
    with listen_unix(str(folder / "control.sock"), 0o600, "[node] control") as sock:
        server = ControlServer(sock, backend, EventStreams(EventRing()))
        await server.start()
        connector = aiohttp.UnixConnector(str(folder / "control.sock"))
        try:
            async with aiohttp.ClientSession(connector=connector) as session:
                yield Asker(session)
        finally:
            await server.close()
    assert not (folder / "control.sock").exists()


def run(scenario: Callable[[], Awaitable[None]], loop: Any = uvloop.new_event_loop) -> None:
    async def within_deadline() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(within_deadline())


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_status_version_and_volume_are_served(tmp_path: Path, loop: Any) -> None:
    async def scenario() -> None:
        async with served(tmp_path, RecordingBackend()) as caller:
            assert await caller.get("/v1/version") == (
                200,
                {"version": repl.__version__, "build": build.kind()},
            )
            code, status = await caller.get("/v1/status")
            assert (code, status["volumes"]) == (200, [VOLUME])
            assert await caller.get("/v1/volumes/r0") == (200, VOLUME)

    run(scenario, loop)


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_only_what_takes_something_back_is_carried_out_for_somebody_who_has_gone(
    tmp_path: Path, loop: Any
) -> None:
    """They were told that nobody answers, and may have promoted the other node since."""

    async def scenario() -> None:
        backend = RecordingBackend()
        async with served(tmp_path, backend) as caller:
            for verb in ("promote", "demote"):
                order_and_leave(tmp_path / "control.sock", f"/v1/volumes/r0/{verb}", b"{}")
            assert await caller.post("/v1/volumes/r0/continue") == (200, {"did": "continue"})
            assert {verb for _, verb, _ in backend.asked} == {"demote", "continue"}
            assert backend.with_caller == ["continue"]

    run(scenario, loop)


def test_every_route_leads_to_its_command_with_complete_arguments(tmp_path: Path) -> None:
    async def scenario() -> None:
        backend, by = RecordingBackend(), {"by": f"uid {os.getuid()}"}
        async with served(tmp_path, backend) as caller:
            for verb, command in COMMANDS.items():
                if not command.route:
                    assert (await caller.post(f"/v1/volumes/r0/{verb}"))[0] == 400
                    continue
                method, path = command.route.replace("NAME", "r0").split()
                send = caller.get if method == "GET" else caller.post
                assert await send(path) == (200, {"did": verb})
                defaults = {key: each.default for key, each in arguments_of(command).items()}
                assert backend.asked.pop() == ("r0" if "r0" in path else "", verb, defaults | by)
            await caller.post("/v1/volumes/r0/demote", b'{"drop_clients": true}')
            assert backend.asked.pop()[2] == {"drop_clients": True} | by
            assert (await caller.post("/v1/volumes/r0/undo"))[0] == 400
            assert (await caller.get("/v1/volumes/r0/secrets"))[0] == 405

    run(scenario)


def test_errors_of_the_backend_keep_their_code_and_get_their_status(tmp_path: Path) -> None:
    async def scenario() -> None:
        backend = RecordingBackend()
        async with served(tmp_path, backend) as caller:
            for failure, expected in (
                (Refused("no", "because", "try", code="DEMOTE_CLIENTS"), 409),
                (TimedOut("late"), 504),
                (TimedOut("gone", code="WORKER_SILENT"), 503),
            ):
                backend.failure = failure
                code, body = await caller.post("/v1/volumes/r0/demote")
                assert (code, body) == (expected, {"error": failure.to_json()})
            code, body = await caller.get("/v1/volumes/r9")
            assert (code, body["error"]["code"]) == (404, "NO_SUCH_VOLUME")

    run(scenario)


def test_requests_of_another_form_are_usage_errors_and_reach_no_volume(tmp_path: Path) -> None:
    async def scenario() -> None:
        backend = RecordingBackend()
        async with served(tmp_path, backend) as caller:
            for path, body, expected in (
                ("/v1/volumes/r0/promote", b'{"force": true}', 400),
                ("/v1/volumes/r0/promote", b"not json", 400),
                ("/v1/volumes/r0/destroy", b"{}", 400),
                ("/v1/status", b"{}", 405),
                ("/v2/status", b"{}", 404),
                ("/v1/volumes/r0/promote", b" " * (BODY_BYTES_MAX + 1), 413),
            ):
                code, answer = await caller.post(path, body)
                assert (code, answer["error"]["code"]) == (expected, "USAGE"), path
                assert answer["error"]["next"]
            assert backend.asked == []

    run(scenario)


def test_bug_ends_one_request_and_the_next_is_answered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        backend = RecordingBackend()
        backend.failure = ZeroDivisionError("oops")
        async with served(tmp_path, backend) as caller:
            code, body = await caller.post("/v1/volumes/r0/promote")
            assert (code, body["error"]["code"]) == (500, "UNEXPECTED")
            assert "oops" in body["error"]["what"]
            assert (await caller.get("/v1/status"))[0] == 200
        assert "ZeroDivisionError" in caplog.text

    run(scenario)


def test_close_does_not_wait_for_a_caller_that_keeps_its_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with served(tmp_path, RecordingBackend()):
            reader, writer = await asyncio.open_unix_connection(str(tmp_path / "control.sock"))
            writer.write(b"GET /v1/version HTTP/1.1\r\nHost: repld\r\n\r\n")
            assert b"200" in await reader.readline()
        assert json.loads((await reader.read()).rpartition(b"\r\n\r\n")[2])["version"]
        writer.close()

    run(scenario)
