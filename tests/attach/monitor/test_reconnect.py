"""The monitor's connection when it is lost, refused, held, or the volume is taken over."""

from __future__ import annotations

import asyncio
import socket
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from nbdserver import protocol as nbd
from nbdserver.export import ExportInfo, Refusal
from repl.attach.client.fuse_file import IN_HEADER, OUT_HEADER, READ, TRANSFER_IN, WRITE
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.handshake import HandshakeCause, HandshakeFailed
from repl.attach.client.idle_link import IdleLink
from repl.attach.client.relay_loop import Relay
from repl.attach.monitor import reconnect
from repl.attach.monitor.daemon_liveness import DaemonLiveness
from repl.attach.monitor.history import TAKEN_OVER, Generation
from repl.attach.monitor.reconnect import DaemonConnection
from repl.messages.errors import ReplError
from repl.system.background import in_thread
from tests.attach.fake_nbd import ME, OTHER, SIZE_BYTES, FakeDaemon, FakeNbd
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE
DEAD_AFTER_S = 0.5
SECONDARY = Refusal(nbd.Reply.ERR_POLICY, "r0 is secondary on alpha")


@dataclass
class Scene:
    """An open daemon connection, the kernel's end of its relay, and the fake server."""

    server: FakeNbd
    daemon: FakeDaemon
    line: DaemonConnection
    liveness: DaemonLiveness
    kernel: socket.socket

    async def ask(self, request: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.kernel, request)

    async def answer(self, payload_bytes: int = 0) -> bytes:
        """Return the start of the next reply's payload. The reply must be no error."""
        message = await asyncio.get_running_loop().sock_recv(self.kernel, SIZE_BYTES)
        assert OUT_HEADER.unpack_from(message)[:2] == (len(message), 0)
        return message[OUT_HEADER.size :][:payload_bytes]


def read(offset: int, length: int, cookie: int) -> bytes:
    return fuse_request(READ, cookie, TRANSFER_IN.pack(offset, length))


def write(offset: int, data: bytes, cookie: int) -> bytes:
    return fuse_request(WRITE, cookie, TRANSFER_IN.pack(offset, len(data)) + data)


def fuse_request(opcode: int, number: int, body: bytes) -> bytes:
    return IN_HEADER.pack(IN_HEADER.size + len(body), opcode, number) + body


async def until(seen: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not seen():
            await asyncio.sleep(0.01)


@asynccontextmanager
async def scene(process=None) -> AsyncIterator[Scene]:
    with tempfile.TemporaryDirectory() as folder:
        server, daemon, link = FakeNbd(Path(folder) / "nbd"), FakeDaemon(), RelayLink()
        liveness = DaemonLiveness(DEAD_AFTER_S)
        address = str(server.path)
        line = DaemonConnection(address, "r0", daemon, link, liveness, lambda: None, process)
        await server.start()
        export = await line.open()
        kernel, fuse = socket.socketpair(type=socket.SOCK_SEQPACKET)
        kernel.setblocking(False)
        relay = Relay(fuse.fileno(), link.relay_end, export.size_bytes)
        relaying = in_thread(relay.run, "relay")
        try:
            assert export.size_bytes == SIZE_BYTES
            yield Scene(server, daemon, line, liveness, kernel)
        finally:
            link.drop_client()
            await relaying
            for each in (relay, link.relay_end, kernel, fuse):
                each.close()
            server.drop()
            await asyncio.sleep(0)


def play(story: Callable[[Scene], Coroutine[Any, Any, None]], process=None) -> None:
    """Run a test's coroutine while the connection is maintained. Its failure fails the test."""

    async def run() -> None:
        async with scene(process) as on:
            keeping = asyncio.create_task(on.line.keep())
            telling = asyncio.create_task(story(on))
            try:
                await asyncio.wait({keeping, telling}, return_when=asyncio.FIRST_COMPLETED)
                if keeping.done():
                    keeping.result()
                await telling
            finally:
                keeping.cancel()
                telling.cancel()
                await asyncio.gather(keeping, telling, return_exceptions=True)

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


def test_request_of_a_lost_connection_is_answered_by_the_next() -> None:
    async def story(on: Scene) -> None:
        await on.ask(write(512, b"before", cookie=1))
        await on.answer()
        on.server.mute = True
        await on.ask(write(512, b"during", cookie=2))
        await on.ask(read(512, 6, cookie=3))
        await until(lambda: len(on.server.commands) == 3)
        on.server.mute = False
        on.server.drop()
        await on.answer()
        assert await on.answer(6) == b"during"
        assert on.server.connections == 2
        await until(lambda: on.liveness.connected)

    play(story)


def test_reply_that_was_broken_off_is_given_once_and_whole() -> None:
    async def story(on: Scene) -> None:
        on.server.content[:1000] = b"x" * 1000
        on.server.cut_reply = True
        await on.ask(read(0, 1000, cookie=1))
        assert await on.answer(1000) == b"x" * 1000
        assert on.server.connections == 2

    play(story)


def test_daemon_that_is_gone_for_long_ends_the_line() -> None:
    async def story(on: Scene) -> None:
        await on.server.stop()
        await until(lambda: on.liveness.is_dead(asyncio.get_running_loop().time()))
        assert str(on.server.path) in on.liveness.reason

    play(story)


def test_time_does_not_count_while_the_daemon_is_being_restarted(monkeypatch) -> None:
    class Restarting:
        why, asked = "systemd is starting repld.service", 0

        def identify(self):
            pass

        def why_absent(self, *, listening):
            self.asked += 1
            return self.why

    async def story(on: Scene) -> None:
        await on.server.stop()
        await until(lambda: process.asked * reconnect.RETRY_PAUSE_S > 2 * DEAD_AFTER_S)
        assert on.liveness.reason == process.why
        process.why = ""
        await until(lambda: on.liveness.is_dead(asyncio.get_running_loop().time()))

    monkeypatch.setattr(reconnect, "ABSENCE_POLL_S", 0.0)
    process = Restarting()
    play(story, process)


def test_daemon_that_comes_back_in_time_is_only_a_pause() -> None:
    async def story(on: Scene) -> None:
        await on.server.stop()
        await until(lambda: str(on.server.path) in on.liveness.reason)
        await on.ask(read(0, 4, cookie=1))
        await on.server.start()
        assert await on.answer(4) == bytes(4)

    play(story)


def test_refused_line_waits_for_as_long_as_it_is_refused() -> None:
    async def story(on: Scene) -> None:
        on.server.answer = SECONDARY
        on.server.drop()
        await on.ask(read(0, 4, cookie=1))
        await until(lambda: on.liveness.reason == SECONDARY.message)
        await asyncio.sleep(2 * DEAD_AFTER_S)
        assert on.liveness.reason == SECONDARY.message
        on.server.answer = ExportInfo("r0", SIZE_BYTES)
        assert await on.answer(4) == bytes(4)

    play(story)


def test_held_line_waits_without_an_end() -> None:
    async def story(on: Scene) -> None:
        on.server.answer = None
        on.server.drop()
        await until(lambda: on.server.connections == 2)
        await asyncio.sleep(2 * DEAD_AFTER_S)
        assert not on.liveness.is_dead(asyncio.get_running_loop().time())
        on.server.answer = ExportInfo("r0", SIZE_BYTES)
        await until(lambda: on.liveness.connected)

    play(story)


def dies_of(change: Callable[[Scene], Awaitable[None] | None], reason: str) -> None:
    """Check that after `change` the attachment dies, and no request uses a new connection."""

    async def run() -> None:
        async with scene() as on:
            on.server.mute = True
            await on.ask(write(0, b"stale", cookie=1))
            await until(lambda: len(on.server.commands) == 1)
            on.server.mute = False
            changing = change(on)
            if changing is not None:
                await changing
            on.server.drop()
            await on.line.keep()
            assert reason in on.liveness.reason
            assert len(on.server.commands) == 1 and not any(on.server.content)

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


def test_volume_that_another_node_had_is_never_written_to_again() -> None:
    def other_was_primary(on: Scene) -> None:
        on.daemon.entries = [Generation(3, ME), Generation(2, OTHER), Generation(1, ME)]

    dies_of(other_was_primary, TAKEN_OVER)


def test_volume_that_another_node_has_ends_the_line_while_it_is_refused() -> None:
    def other_is_primary(on: Scene) -> None:
        on.daemon.entries = [Generation(2, OTHER), Generation(1, ME)]
        on.server.answer = SECONDARY

    dies_of(other_is_primary, TAKEN_OVER)


def test_volume_that_another_node_has_ends_a_line_that_is_held() -> None:
    def other_is_primary(on: Scene) -> None:
        on.daemon.entries = [Generation(2, OTHER), Generation(1, ME)]
        on.server.answer = None

    dies_of(other_is_primary, TAKEN_OVER)


def test_volume_that_shrank_ends_the_line() -> None:
    def shrink(on: Scene) -> None:
        on.server.answer = ExportInfo("r0", SIZE_BYTES - 4096)

    dies_of(shrink, "smaller")


def test_volume_that_is_no_longer_configured_ends_the_line() -> None:
    def remove(on: Scene) -> None:
        on.server.answer = Refusal(nbd.Reply.ERR_UNKNOWN, "alpha has no volume r0")

    dies_of(remove, "alpha has no volume r0")


def test_own_generations_made_meanwhile_do_not_matter() -> None:
    async def story(on: Scene) -> None:
        on.daemon.entries = [Generation(3, ME), Generation(2, ME), Generation(1, ME)]
        on.server.drop()
        await on.ask(read(0, 4, cookie=1))
        await on.answer(4)
        # The monitor must track the current generation, because the lineage drops old entries.
        on.daemon.entries = [Generation(4, ME), Generation(3, ME)]
        on.server.drop()
        await on.ask(read(0, 4, cookie=2))
        await on.answer(4)

    play(story)


def test_line_waits_while_the_history_cannot_be_read() -> None:
    async def story(on: Scene) -> None:
        on.daemon.reachable = False
        on.server.drop()
        await on.ask(read(0, 4, cookie=1))
        await until(lambda: on.liveness.reason == "No repld answers.")
        on.daemon.reachable = True
        await on.answer(4)

    play(story)


def test_long_lived_line_keeps_up_with_the_generations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "GENERATION_POLL_S", 0.01)

    async def story(on: Scene) -> None:
        on.daemon.entries = [Generation(2, ME), Generation(1, ME)]
        looks = on.daemon.looks
        await until(lambda: on.daemon.looks > looks + 1)
        # The one it was opened under has aged out.
        on.daemon.entries = [Generation(3, ME), Generation(2, ME)]
        on.server.drop()
        await on.ask(read(0, 4, cookie=1))
        await on.answer(4)

    play(story)


def test_first_connection_says_why_it_was_refused() -> None:
    async def run() -> None:
        with tempfile.TemporaryDirectory() as folder:
            server, daemon = FakeNbd(Path(folder) / "nbd"), FakeDaemon()
            line = DaemonConnection(
                str(server.path), "r0", daemon, IdleLink(), DaemonLiveness(1.0), lambda: None
            )
            with pytest.raises(FileNotFoundError):
                await line.open()
            await server.start()
            server.answer = SECONDARY
            with pytest.raises(HandshakeFailed, match="secondary on alpha") as refused:
                await line.open()
            assert refused.value.cause is HandshakeCause.REFUSED
            server.answer = ExportInfo("r0", SIZE_BYTES)
            daemon.reachable = False
            with pytest.raises(ReplError, match="No repld"):
                await line.open()
            await server.stop()

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
