"""A served volume with I/O limits and real connections. The limits' clock moves only when told."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from nbdserver.export import ExportInfo
from nbdserver.protocol import (
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_REQUEST_MAGIC,
    REQUEST,
    SIMPLE_REPLY_BYTES,
)
from nbdserver.terms import Terms
from repl.api.commands import Demote, Promote
from repl.core.model.io_limits import DEVICE_WAIT_S_MAX
from repl.node.worker import clients, commands
from repl.node.worker.clients import NegotiatedClient
from tests.node.worker.test_volume import SIZE_BYTES, served, settings

BLOCK_BYTES = 4096
DEADLINE_S = 30.0


async def until(is_met: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not is_met():
            await asyncio.sleep(0.001)


class Client:
    """The client's end of a connection in the transmission phase."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, command: int, block: int = 0, length: int = BLOCK_BYTES) -> None:
        cookie = bytes([command]) * 8
        header = REQUEST.pack(NBD_REQUEST_MAGIC, 0, command, cookie, block * BLOCK_BYTES, length)
        self.writer.write(header + (b"x" * length if command == NBD_CMD_WRITE else b""))

    def write_blocks(self, count: int) -> None:
        for block in range(count):
            self.send(NBD_CMD_WRITE, block)

    async def replies(self, count: int) -> list[int]:
        """Receive successful replies without data, and return the commands that they answer."""
        answered = []
        async with asyncio.timeout(DEADLINE_S):
            for _ in range(count):
                reply = await self.reader.readexactly(SIMPLE_REPLY_BYTES)
                assert reply[4:8] == bytes(4)
                answered.append(reply[8])
        return answered


class Scene:
    """A primary without a peer."""

    def __init__(self, folder: Path, export: str) -> None:
        message = settings(folder)
        message["volume"]["export"] = export
        self.backing = folder / "r0.img"
        self.volume = served(folder, message=message)
        self.volume.open()
        self.now_s = 0.0
        self.limiter = self.volume.require_open().limiter
        self.limiter._now_s = lambda: self.now_s
        self.clients: list[Client] = []

    async def promote(self) -> None:
        await until(lambda: self.volume.status()["promotable"]["ok"])
        await commands.run(self.volume, Promote())

    def limit(self, iops: int = 0, bandwidth: int = 0, *, is_suspended: bool = False) -> None:
        before = self.volume.settings
        volume = replace(before.volume, iops_limit=iops, bandwidth_bytes_max=bandwidth)
        self.volume.reconfigure(replace(before, volume=volume, are_limits_suspended=is_suspended))

    def advance(self, seconds: float) -> None:
        self.now_s += seconds
        self.limiter._release()

    async def connect(self, *, is_device: bool = False) -> Client:
        ours, theirs = socket.socketpair()
        agreed = ExportInfo("r0", SIZE_BYTES), Terms()
        self.volume.take_client(NegotiatedClient(theirs, None, agreed, b"", "test", is_device))
        self.clients.append(Client(*await asyncio.open_unix_connection(sock=ours)))
        return self.clients[-1]

    async def with_waiting_writes(self, count: int, *, is_device: bool = False) -> Client:
        """Return a client whose write of block 0 is answered, and whose further ones wait."""
        self.limit(iops=1)
        client = await self.connect(is_device=is_device)
        client.write_blocks(1 + count)
        await client.replies(1)
        await until(lambda: self.limiter.waiting_requests == count)
        return client

    def written_blocks(self) -> int:
        return self.backing.read_bytes().count(b"x") // BLOCK_BYTES


def in_scene(test):
    """Run an async test on a new `Scene`, once without a gateway and once with one."""

    async def run(folder: Path, export: str) -> None:
        scene = Scene(folder, export)
        try:
            await scene.promote()
            await test(scene)
        finally:
            await scene.volume.stop()
            for client in scene.clients:
                client.writer.transport.abort()

    @pytest.mark.parametrize("export", ["primary", "any"])
    def wrapper(tmp_path: Path, export: str) -> None:
        asyncio.run(run(tmp_path, export))

    return wrapper


@in_scene
async def test_a_waiting_request_begins_when_its_time_has_come(scene):
    client = await scene.with_waiting_writes(3)
    scene.advance(1.0)
    await client.replies(1)
    assert (scene.limiter.waiting_requests, scene.written_blocks()) == (2, 2)


@in_scene
async def test_lifting_the_limit_releases_the_waiting_requests_at_once(scene):
    client = await scene.with_waiting_writes(5)
    scene.limit()
    assert scene.limiter.waiting_requests == 0
    await client.replies(5)


@in_scene
async def test_a_suspension_releases_the_waiting_requests(scene):
    client = await scene.with_waiting_writes(5)
    scene.limit(iops=1, is_suspended=True)
    await client.replies(5)


@in_scene
async def test_a_flush_does_not_wait(scene):
    client = await scene.with_waiting_writes(2)
    client.send(NBD_CMD_FLUSH, length=0)
    assert await client.replies(1) == [NBD_CMD_FLUSH]


@in_scene
async def test_a_trim_takes_no_bandwidth(scene):
    scene.limit(bandwidth=BLOCK_BYTES)
    client = await scene.connect()
    client.send(NBD_CMD_TRIM, length=SIZE_BYTES // 2)
    client.send(NBD_CMD_WRITE)
    await client.replies(2)


@in_scene
async def test_a_read_waits_for_the_bandwidth_that_a_write_has_taken(scene):
    scene.limit(bandwidth=BLOCK_BYTES)
    client = await scene.connect()
    client.send(NBD_CMD_WRITE)
    await client.replies(1)
    client.send(NBD_CMD_READ)
    await until(lambda: scene.limiter.waiting_requests == 1)


@in_scene
async def test_a_second_client_does_not_queue_behind_the_first(scene):
    await scene.with_waiting_writes(20)
    second = await scene.connect()
    second.send(NBD_CMD_READ)
    await until(lambda: scene.limiter.waiting_requests == 21)
    scene.advance(1.0)
    scene.advance(1.0)
    assert await second.replies(1) == [NBD_CMD_READ]


@in_scene
async def test_a_demotion_drops_the_waiting_writes_of_a_device(scene):
    await scene.with_waiting_writes(5, is_device=True)
    await commands.run(scene.volume, Demote(drop_clients=True))
    await scene.promote()
    scene.limit()
    other = await scene.connect()
    other.send(NBD_CMD_FLUSH, length=0)
    await other.replies(1)
    assert scene.written_blocks() == 1


@in_scene
async def test_a_stop_does_not_carry_the_waiting_writes_out(scene):
    await scene.with_waiting_writes(5)
    await scene.volume.stop()
    assert scene.written_blocks() == 1


@in_scene
async def test_the_requests_of_a_device_end_before_the_kernel_gives_up(scene):
    client = await scene.with_waiting_writes(20, is_device=True)
    scene.advance(DEVICE_WAIT_S_MAX)
    await client.replies(20)


@in_scene
async def test_the_payloads_of_a_backlogged_client_stay_in_its_socket(scene):
    scene.limit(bandwidth=BLOCK_BYTES)
    client = await scene.connect()
    client.write_blocks(3)
    await until(lambda: scene.limiter.waiting_requests == 2)
    client.write_blocks(50)
    pauses = scene.volume.status()["nbd"]["limit_waits"]
    await client.replies(1)
    assert pauses > 0
    assert scene.volume.status()["nbd"]["requests"] == 3
    scene.limit()
    await client.replies(52)


@in_scene
async def test_a_waiting_client_is_not_stalled(scene):
    await scene.with_waiting_writes(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clients, "STALLED_S", 0.0)
        assert scene.volume.status()["nbd"]["stalled_clients"] == 0


@in_scene
async def test_the_wait_is_counted_apart_from_the_latency(scene):
    client = await scene.with_waiting_writes(1)
    scene.advance(1000.0)
    await client.replies(1)
    counted = scene.volume.status()["io_limits"]
    assert (counted["delayed_requests"], counted["waited_s"]) == (1, 1000.0)
    # The test's clock has jumped, so the latency without the wait is far below zero.
    assert scene.volume.status()["latency"]["write"]["sum_s"] < 0


def test_a_closed_connection_leaves_no_request_behind(tmp_path):
    async def run() -> None:
        scene = Scene(tmp_path, "primary")
        await scene.promote()
        client = await scene.with_waiting_writes(5)
        (connection,) = scene.volume.require_open().clients.connections
        connection.abandon()
        assert (connection.requests_in_flight, scene.limiter.waiting_requests) == (0, 0)
        await scene.volume.stop()
        client.writer.transport.abort()

    asyncio.run(run())
