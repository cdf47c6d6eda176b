"""A secondary whose disk takes less than clients could write still makes durable what it owes."""

from __future__ import annotations

import asyncio
import itertools
import time
from pathlib import Path
from typing import Any

import pytest

from repl.node.worker.datapath import loop as engine
from tests.node.recorded_pair import RecordedPair, Tape

#: The recorder stands between an engine and its connections as a class of its own.
pytestmark = pytest.mark.interpreted

#: So many writes are in flight at any time, of which a turn applies one: there is always a rest.
DEPTH = 24
WRITE_S = 0.01
FLUSH_S_MAX = 5.0


def test_a_flush_ends_although_the_writes_beside_it_never_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "APPLY_SLICE_S", WRITE_S / 2)
    loop = asyncio.new_event_loop()
    pair = RecordedPair(tmp_path, loop, Tape())
    disk = pair.stores["beta"].backing
    pwrite = disk.pwrite
    # Never two adjacent ones in a row, which would be written at once.
    blocks = itertools.cycle(range(0, 2048, 2))
    flushed = False

    def slowly(*arguments: Any) -> None:
        time.sleep(WRITE_S)
        pwrite(*arguments)

    async def write_on() -> None:
        while not flushed:
            await pair.write(next(blocks))

    async def scenario() -> None:
        nonlocal flushed
        pair.start()
        pair.connect()
        await pair.established()
        await pair.promote("alpha")
        monkeypatch.setattr(disk, "pwrite", slowly)
        writers = [loop.create_task(write_on()) for _ in range(DEPTH)]
        await asyncio.sleep(0.5)
        try:
            await asyncio.wait_for(pair.flush(), FLUSH_S_MAX)
        finally:
            flushed = True
            await asyncio.gather(*writers)

    try:
        loop.run_until_complete(scenario())
    finally:
        pair.close()
        loop.close()
