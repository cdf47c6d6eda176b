"""What the turns of two engines cost for mirrored writes; run by `make bench-micro`.

Both nodes share one event loop, with real sockets and files: all that a write passes through is in
the figure, but no process has to be woken.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bench.micro_nbd import BATCH, VOLUME_BYTES, request
from nbdserver.connection import Connection
from nbdserver.export import ExportInfo
from nbdserver.protocol import NBD_CMD_WRITE, SIMPLE_REPLY, SIMPLE_REPLY_BYTES
from repl.core.cluster.promotion import PromoteRequest
from repl.core.volume import Volume
from repl.link.connection import PeerConnection
from repl.node.clock import volume_now_s
from repl.node.event_loop import new_event_loop
from repl.node.worker.datapath.loop import DataPath
from repl.store.open import open_store

DEADLINE_S = 30.0
_next_id = partial(next, itertools.count(1))


@contextlib.contextmanager
def node(
    loop: asyncio.AbstractEventLoop, folder: Path, peer: str, link: socket.socket
) -> Iterator[DataPath]:
    """Yield the running engine of a node that is named after its folder."""
    folder.mkdir()
    store = open_store(str(folder), "r0", VOLUME_BYTES, str(folder / "r0.img"), (peer,), _next_id)
    volume = Volume(
        *("r0", folder.name, store.record, store.maps),
        boot_id="bench",
        random_id=_next_id,
        now_s=volume_now_s(),
        wall_clock_s=0,
    )
    engine = DataPath(
        *(loop, volume, store),
        on_note=lambda _note: None,
        on_change=lambda: None,
        on_lost=lambda _name, _reason: None,
        on_fatal=pytest.fail,
    )
    with contextlib.closing(store), contextlib.closing(engine):
        engine.start()
        received, lost = partial(engine.frames_received, peer), partial(engine.peer_lost, peer)
        engine.add_peer(peer, PeerConnection(loop, link, received, lost, DEADLINE_S))
        yield engine


def run_until(loop: asyncio.AbstractEventLoop, seen: Callable[[], bool]) -> None:
    deadline_s = loop.time() + DEADLINE_S
    while not seen():
        assert loop.time() < deadline_s
        loop.run_until_complete(asyncio.sleep(0.01))


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with contextlib.closing(new_event_loop()) as made:
        yield made


@pytest.fixture
def client(loop: asyncio.AbstractEventLoop, tmp_path: Path) -> Iterator[socket.socket]:
    """Yield a connection to the primary of a pair that is in sync, and has to stay so."""
    near, far = socket.socketpair()
    ours, theirs = socket.socketpair()
    with (
        ours,
        node(loop, tmp_path / "alpha", "beta", near) as alpha,
        node(loop, tmp_path / "beta", "alpha", far),
    ):
        session = alpha.volume.state.peers["beta"]
        run_until(loop, lambda: session.is_established)
        alpha.promote(PromoteRequest(), lambda _verdict: None)
        run_until(loop, lambda: alpha.volume.serving)
        alpha.add_client(Connection(loop, theirs, ExportInfo("r0", VOLUME_BYTES), alpha))
        ours.setblocking(False)
        yield ours
        assert session.is_established and session.acked_seq > 0


@pytest.mark.parametrize("batch", [1, BATCH])
def test_engines_mirror_100_batches_of_writes(
    benchmark: Any, loop: asyncio.AbstractEventLoop, client: socket.socket, batch: int
) -> None:
    """So many at a time, because starting the loop costs more than one of them."""
    # Not adjacent, so that each is written by itself.
    requests = b"".join(request(NBD_CMD_WRITE, 2 * number) for number in range(batch))

    async def write() -> None:
        for _ in range(100):
            await loop.sock_sendall(client, requests)
            replies = b""
            while missing_bytes := batch * SIMPLE_REPLY_BYTES - len(replies):
                received = await loop.sock_recv(client, missing_bytes)
                assert received, "the primary hung up"
                replies += received
        assert not any(error for _magic, error, _cookie in SIMPLE_REPLY.iter_unpack(replies))

    benchmark(lambda: loop.run_until_complete(write()))
