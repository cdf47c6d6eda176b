"""A TCP connection gives the kernel no more than its send window."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from repl.link import tcp_state
from repl.link.connection import PeerConnection
from tests.nbdserver.raw_client import eventually

DATA = random.Random(1).randbytes(4 << 20)


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[PeerConnection, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = socket.create_connection(listener.getsockname())
        theirs, _ = listener.accept()
    theirs.setblocking(False)
    peer = PeerConnection(asyncio.get_running_loop(), ours, print, print, 60.0)
    try:
        yield peer, theirs
    finally:
        peer.close()
        theirs.close()


async def receive(sock: socket.socket, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        data += await asyncio.wait_for(asyncio.get_running_loop().sock_recv(sock, count), 30)
    return bytes(data)


def stall(peer: PeerConnection, patch: pytest.MonkeyPatch) -> None:
    """Make it seem that nothing has reached the peer."""
    patch.setattr(tcp_state, "unacknowledged_bytes", lambda _sock: peer.sent_bytes)


def test_data_beyond_the_window_waits_until_the_link_moves() -> None:
    async def script() -> None:
        async with connected() as (peer, theirs):
            with pytest.MonkeyPatch.context() as patch:
                stall(peer, patch)
                peer.send([DATA[:48], DATA[48:]])
                assert peer.sent_bytes == peer.window_bytes < len(DATA) // 16
            assert await receive(theirs, len(DATA)) == DATA

    asyncio.run(script())


def test_a_small_frame_is_sent_into_a_full_window(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script() -> None:
        async with connected() as (peer, _theirs):
            stall(peer, monkeypatch)
            peer.measure()
            peer.send([DATA[: peer.window_bytes]])
            peer.send([bytes(48)])
            assert peer.unsent_bytes == 0

    asyncio.run(script())


def test_the_window_of_an_idle_connection_shrinks_by_itself() -> None:
    async def script() -> None:
        async with connected() as (peer, theirs):
            peer.send([DATA])
            await receive(theirs, len(DATA))
            await eventually(lambda: peer.window_bytes < len(DATA) // 16, "the window shrinks")

    asyncio.run(script())
