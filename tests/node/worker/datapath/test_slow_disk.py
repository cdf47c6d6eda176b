"""A secondary whose disk takes less than clients could write still does what it owes, in order."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from nbdserver.linux import fallocate
from repl.node.worker.datapath import peer_writes
from tests.node.recorded_pair import RecordedPair, Tape

#: So many writes are in flight at any time, of which the disk takes one: there is always a rest.
DEPTH = 24
FLUSH_S_MAX = 5.0


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[RecordedPair]:
    """alpha is primary, and beta in sync."""
    loop = asyncio.new_event_loop()
    pair = RecordedPair(tmp_path, loop, Tape(), direct=True, shuffled=True)
    try:
        pair.start()
        pair.connect()
        loop.run_until_complete(pair.established())
        loop.run_until_complete(pair.promote("alpha"))
        yield pair
    finally:
        pair.close()
        loop.close()


def test_a_flush_ends_although_the_writes_beside_it_never_do(
    pair: RecordedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_writes, "STARTED_MAX", 1)
    pair.rings["beta"].delay_s = 0.02
    # Never two adjacent ones in a row, which would be written at once.
    blocks = itertools.cycle(range(0, 2046, 2))
    flushed = False

    async def write_on() -> None:
        while not flushed:
            await pair.write(next(blocks))

    async def scenario() -> None:
        nonlocal flushed
        writers = [asyncio.create_task(write_on()) for _ in range(DEPTH)]
        await pair.until(lambda: len(pair.versions) > 2 * DEPTH, "the writers to run")
        try:
            await asyncio.wait_for(pair.flush(), FLUSH_S_MAX)
        finally:
            flushed = True
            await asyncio.gather(*writers)

    pair._loop.run_until_complete(scenario())


def test_a_handshake_waits_for_the_writes_of_the_last_connection(pair: RecordedPair) -> None:
    disk, beta = pair.rings["beta"], pair.engines["beta"]

    async def scenario() -> None:
        await pair.write(1)
        disk.holds_writes = True
        written = asyncio.create_task(pair.write(1))
        await pair.until(lambda: beta.disk.running(), "the frame to be on the disk")
        pair.cut()
        pair.connect()
        turns = beta.turns.count
        await pair.until(lambda: beta.turns.count > turns + 1, "some turns")
        assert not beta.volume.state.peers["alpha"].connected
        disk.holds_writes = False
        await pair.established()
        await written

    pair._loop.run_until_complete(scenario())


def test_a_secondary_stops_receiving_while_too_much_waits_for_its_disk(
    pair: RecordedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_writes, "STARTED_MAX", 1)
    monkeypatch.setattr(peer_writes, "WAITING_MAX", 1)
    disk, beta = pair.rings["beta"], pair.engines["beta"]
    sender = pair.engines["alpha"].peers.connections["beta"]
    receiver = beta.peers.connections["alpha"]

    async def scenario() -> None:
        await pair.write(1)
        disk.holds_writes = True
        first = asyncio.create_task(pair.write(2, 4, 6))
        await pair.until(lambda: beta.peers._applier.is_full, "frames to wait")
        received, turns = receiver.received_bytes, beta.turns.count
        second = asyncio.create_task(pair.write(8))
        await pair.until(lambda: sender.sent_bytes > received + 4096, "another to be sent")
        await pair.until(lambda: beta.turns.count > turns + 1, "some turns")
        assert receiver.received_bytes == received
        disk.holds_writes = False
        await asyncio.gather(first, second)

    pair._loop.run_until_complete(scenario())


def test_the_event_loop_never_probes_for_holes(request, monkeypatch) -> None:
    threads, punch_hole = [], fallocate.punch_hole

    def watched(*arguments):
        threads.append(threading.current_thread())
        return punch_hole(*arguments)

    monkeypatch.setattr(fallocate, "punch_hole", watched)
    pair = request.getfixturevalue("pair")
    assert pair.engines["alpha"].files.backing.takes_space_back()
    assert threads and threading.current_thread() not in threads
