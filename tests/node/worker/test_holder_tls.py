"""A worker shakes hands with a holder, and takes the session over without losing a byte."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from nbdserver.export import ExportInfo
from nbdserver.net.readiness import has_hung_up
from nbdserver.terms import Terms
from repl.node.worker.clients import NegotiatedClient
from repl.node.worker.holder_tls import HolderTls
from repl.system.tls.ca import fingerprint_of_pem
from repl.system.tls.files import TlsFiles, make_context
from tests.nbdserver.raw_client import DEADLINE_S, eventually
from tests.nbdserver.tls_client import TlsEnd
from tests.support.certificates import make_certificates

OPENING = 7


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The certificates of three nodes, and in "other" one of another CA."""
    folder = make_certificates(tmp_path_factory.mktemp("tls"), "alpha", "beta", "gamma")
    make_certificates(folder / "other", "gamma")
    return folder


def files_of(folder: Path, name: str) -> TlsFiles:
    return TlsFiles(*(str(folder / each) for each in (f"{name}.crt", f"{name}.key", "ca.crt")))


class Opening:
    """The worker of alpha, which expects gamma. The test is the device and the supervisor."""

    def __init__(self, files: TlsFiles, fingerprint: str = "") -> None:
        self.loop = asyncio.get_running_loop()
        self.worker = HolderTls(self.loop)
        self.device, self.wire = socket.socketpair()
        self.device.settimeout(DEADLINE_S)
        near, self.plain = socket.socketpair()
        self.plain.setblocking(False)
        order = {"opening": OPENING, "node": "gamma", "fingerprint": fingerprint}
        self.worker.begin(order | {"files": asdict(files)}, self.wire.dup(), near)

    async def shake_hands(self, context: ssl.SSLContext) -> TlsEnd:
        return await asyncio.to_thread(TlsEnd, self.device, context)

    async def receive(self, count: int = 1000) -> bytes:
        return await self.loop.sock_recv(self.plain, count)

    def take_over(self, leftover: bytes = b"") -> NegotiatedClient:
        agreed = (ExportInfo("r0", 4096), Terms())
        client = NegotiatedClient(self.plain, self.wire, agreed, leftover, "holder gamma")
        return self.worker.take_over(OPENING, client)

    def close(self) -> None:
        for sock in (self.device, self.wire, self.plain):
            sock.close()


def play(files: TlsFiles, script: Callable[[Opening], Awaitable[None]], pin: str = "") -> None:
    async def run() -> None:
        with contextlib.closing(Opening(files, pin)) as opening:
            async with asyncio.timeout(DEADLINE_S):
                await script(opening)

    asyncio.run(run())


async def accepted(opening: Opening, folder: Path) -> TlsEnd:
    end = await opening.shake_hands(make_context(files_of(folder, "gamma"), server=False))
    assert await opening.receive(1) == b"\n"
    return end


@pytest.mark.parametrize(
    ("shown", "pinned", "code"),
    [
        ("beta", "", b"LINK_TLS_NAME"),
        ("gamma", "beta", b"LINK_TLS_NAME"),
        ("other/gamma", "", b"LINK_TLS_FAILED"),
        ("", "", b"LINK_TLS_FAILED"),
    ],
)
def test_nothing_passes_from_a_device_with_a_wrong_certificate(
    folder: Path, shown: str, pinned: str, code: bytes
) -> None:
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    context.check_hostname = False
    if shown:
        context.load_cert_chain(folder / f"{shown}.crt", folder / f"{shown}.key")

    async def script(opening: Opening) -> None:
        with contextlib.suppress(OSError):
            (await opening.shake_hands(context)).sendall(b"a ticket\n")
        assert (await opening.receive()).startswith(code + b" ")
        assert await opening.receive() == b""
        await eventually(lambda: has_hung_up(opening.device.fileno()), "the connection ends")
        assert opening.take_over().tls is None

    pin = pinned and fingerprint_of_pem((folder / f"{pinned}.crt").read_bytes())
    play(files_of(folder, "alpha"), script, pin)


def test_without_usable_files_the_connection_is_left_for_a_proxy(folder: Path) -> None:
    async def script(opening: Opening) -> None:
        opening.device.sendall(b"hello")
        assert (await opening.receive()).startswith(b"LINK_TLS_FILES ")
        assert opening.wire.recv(100) == b"hello"
        assert not has_hung_up(opening.device.fileno())

    play(replace(files_of(folder, "alpha"), key=str(folder / "beta.key")), script)


@pytest.mark.parametrize("size_bytes", [10, 100_000, 3 << 20])
def test_the_take_over_keeps_what_is_on_its_way_in_both_directions(
    folder: Path, size_bytes: int
) -> None:
    requests = random.Random(size_bytes).randbytes(size_bytes)

    async def script(opening: Opening) -> None:
        end = await accepted(opening, folder)
        sending = asyncio.create_task(asyncio.to_thread(end.sendall, requests))
        first = await opening.receive(3)
        for _ in range(20):
            await asyncio.sleep(0.001)  # the pair fills up
        opening.plain.send(b"the last reply of the negotiation")
        client = opening.take_over(first)
        assert client.tls is not None
        assert client.wire is None

        received = bytearray(client.leftover)
        room = memoryview(bytearray(50_000))
        while len(received) < size_bytes:
            with contextlib.suppress(BlockingIOError):
                received += room[: client.tls.recv_into(room)]
            await asyncio.sleep(0)
        await sending
        assert received == requests
        client.tls.send(b", and more")
        client.tls.close()
        replies = b"".join(iter(lambda: end.recv(100), b""))
        assert replies == b"the last reply of the negotiation, and more"

    pins = [fingerprint_of_pem((folder / f"{each}.crt").read_bytes()) for each in ("beta", "gamma")]
    play(files_of(folder, "alpha"), script, ",".join(pins))


def test_a_device_that_has_left_is_served_from_the_pair(folder: Path) -> None:
    async def script(opening: Opening) -> None:
        end = await accepted(opening, folder)
        end.sendall(b"a request")
        end.say_goodbye()
        await eventually(lambda: has_hung_up(opening.plain.fileno()), "its end has passed")
        client = opening.take_over()
        assert client.tls is None
        assert client.sock.recv(100) == b"a request"
        assert client.sock.recv(100) == b""
        client.sock.close()
        await eventually(lambda: has_hung_up(opening.device.fileno()), "the connection ends")

    play(files_of(folder, "alpha"), script)


def test_a_device_that_the_supervisor_refuses_gets_the_reply_and_the_end(folder: Path) -> None:
    async def script(opening: Opening) -> None:
        end = await accepted(opening, folder)
        opening.plain.send(b"an error")
        opening.plain.close()
        assert await asyncio.to_thread(end.recv, 100) == b"an error"
        assert await asyncio.to_thread(end.recv, 100) == b""
        opening.device.close()
        await eventually(lambda: not opening.worker._openings, "it is forgotten")

    play(files_of(folder, "alpha"), script)
