"""A volume in direct mode: what clients see, what happens to a late read, and the fallback."""

from __future__ import annotations

import asyncio
import os
import struct
import threading
from pathlib import Path
from typing import Any

import pytest

from nbdserver import protocol as nbd
from nbdserver.disk.direct import DirectRefused
from nbdserver.terms import Terms
from repl.core import actions
from repl.disk.replica.backing import Backing
from tests.nbdserver.raw_client import eventually, read, request, simple_reply, write
from tests.node.served_engine import SIZE_BYTES, Run, ServedEngine
from tests.node.worker.datapath.test_client_reads import answers, done

KIB = 1 << 10


def test_zeroes_that_were_read_are_sent_as_holes(tmp_path: Path, run: Run) -> None:
    async def scenario() -> None:
        served = await ServedEngine.primary(tmp_path, direct=True)
        client = served.client()
        await done(client, write(128 * KIB - 1, b"d"))
        found = await answers(client, read(0, 256 * KIB))
        assert [(each.type, each.payload[8:]) for each in found] == [
            (2, struct.pack(">I", 64 * KIB)),
            (1, bytes(64 * KIB - 1) + b"d"),
            (2, struct.pack(">I", 128 * KIB)),
        ]
        await served.close()

    run(scenario())


def test_neighbours_in_one_sector_keep_each_others_bytes(tmp_path: Path, run: Run) -> None:
    data, start = os.urandom(700), SIZE_BYTES - 700

    async def scenario() -> None:
        served = await ServedEngine.primary(tmp_path, direct=True)
        assert served.engine.cache == "direct"
        client = served.client(Terms())
        # Backwards, so that none is coalesced with another.
        places = range(693, -1, -7)
        await client.send(b"".join(write(start + at, data[at : at + 7], at) for at in places))
        assert sorted([await client.reply() for _ in places]) == [(0, at) for at in sorted(places)]
        await done(client, request(nbd.NBD_CMD_WRITE_ZEROES, start + 10, 5))
        await client.send(read(start, 700))
        assert await client.receive(716) == simple_reply(0) + data[:10] + bytes(5) + data[15:]
        await served.close()

    run(scenario())


@pytest.mark.parametrize("event", ["demotion", "truncation"])
def test_a_read_that_is_on_the_disk_gets_no_reply_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    begun, runs_on = threading.Event(), threading.Event()
    preadv = Backing.preadv

    def slow(backing: Backing, buffers: Any, offset: int) -> None:
        if offset == 64 * KIB:
            begun.set()
            assert runs_on.wait(10)
        preadv(backing, buffers, offset)

    async def scenario() -> None:
        served = await ServedEngine.primary(tmp_path, direct=True, ring=False)
        client = served.client(Terms())
        monkeypatch.setattr(Backing, "preadv", slow)
        await client.send(read(64 * KIB, 4096))
        await eventually(begun.is_set, "the disk is asked")
        if event == "demotion":
            assert (await served.ask(actions.Demote(True))).ok
        else:
            os.truncate(served.files.backing.path, 0)
            os.truncate(served.files.backing.path, SIZE_BYTES)
        runs_on.set()
        assert await client.read_to_end() == b""
        await eventually(lambda: not served.connection.requests_in_flight, "it is released")
        await served.close()

    asyncio.run(scenario())


def test_a_backing_that_refuses_direct_io_is_served_from_the_cache_and_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_backing: Backing) -> None:
        raise DirectRefused("the reason")

    async def scenario() -> None:
        monkeypatch.setattr(Backing, "use_direct_io", refuse)
        served = await ServedEngine.primary(tmp_path, direct=True)
        assert served.engine.cache == "writeback" and "the reason" in served.engine.fallback
        await done(served.client(), write(3, b"abc"))
        await served.close()

    asyncio.run(scenario())
