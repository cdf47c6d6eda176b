"""In a real data path, the lane reads the digest file through its ring and checks reads."""

from __future__ import annotations

import contextlib
import gc
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from repl.core.model.lane import Decline
from repl.core.model.read_check import ReadCheck
from repl.disk.delta.files import DiskFolder
from repl.disk.replica import digests
from repl.disk.replica.digests import DigestFile
from repl.lane import _native
from repl.node.worker.datapath.lane import driver, handover
from repl.node.worker.datapath.lane.digest_file import LentDigestFile
from tests.fuzz.lane.checks import cover, flip
from tests.fuzz.lane.client import Client, read, write
from tests.fuzz.lane.pair import Pair, Setup, run_pair

BLOCK = 4096
MIB = 1 << 20
#: It lies in two extents.
AT = 2 * MIB - BLOCK
DATA = b"a" * BLOCK + b"b" * BLOCK
READ = read(AT, len(DATA))


@pytest.fixture
def setup(monkeypatch: pytest.MonkeyPatch) -> Setup:
    """A pair whose lanes never go to sleep."""
    monkeypatch.setattr(driver, "IDLE_S", 1000.0)
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)
    return Setup()


async def client_with_covered_data(pair: Pair) -> Client:
    pair.alpha.volume.verification.state.read_check = ReadCheck.STRICT
    client = pair.client()
    await pair.warm_up(client)
    await pair.ask(client, write(AT, DATA))
    await cover(pair)
    await pair.warm_up(client)
    return client


@contextlib.contextmanager
def staying_in_lane(pair: Pair) -> Iterator[None]:
    declined = pair.alpha.share.declined.copy()
    yield
    assert pair.alpha.share.declined == declined


async def assert_checked(pair: Pair, client: Client, data: bytes = DATA) -> None:
    counts = pair.alpha.volume.verification.state.reads
    read_bytes = counts.read_bytes + len(data)
    checked_bytes = counts.checked_bytes + len(data)
    assert (await pair.ask(client, READ)).data == data
    await pair.until(lambda: counts.read_bytes == read_bytes, "the read is counted")
    assert counts.checked_bytes == checked_bytes


def test_a_read_whose_tables_are_not_cached_is_checked_in_the_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        pair.alpha.engine.verify_host.digest_file().forget_cached(0)
        with staying_in_lane(pair):
            await assert_checked(pair, client)

    run_pair(setup, scenario)


def test_tables_on_tmpfs_are_read_in_the_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        with staying_in_lane(pair):
            await assert_checked(pair, client)

    def in_memory(state_dir: str, _volume: str) -> DigestFile:
        return DigestFile(DiskFolder(folder), Path(state_dir).name)

    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
        mock.patch.object(digests, "in_state_dir", in_memory),
    ):
        run_pair(setup, scenario)


def test_python_heals_the_mismatch_that_the_lane_meets(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        flip(pair.alpha, AT + BLOCK)
        await assert_checked(pair, client)
        assert pair.alpha.share.declined[
            Decline.DIGEST if _native.HAS_XXHASH else Decline.NO_XXHASH
        ]
        assert pair.alpha.content().startswith(DATA, AT)

    run_pair(setup, scenario)


def test_a_read_behind_a_write_stays_in_the_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        offsets = range(3 * MIB, 3 * MIB + 40 * BLOCK, BLOCK)
        exchanges = []
        for offset in offsets:
            client.ask(write(offset, DATA[:BLOCK]), cuts=False)
            exchanges.append(client.ask(read(offset), cuts=False))
        await pair.until(lambda: client.is_done, "the replies")
        # A write that has to wait long goes to Python, where a read may overtake it, as NBD allows.
        assert all(each.data in (DATA[:BLOCK], bytes(BLOCK)) for each in exchanges)
        assert not pair.alpha.share.declined[Decline.DIGEST]

    run_pair(setup, scenario)


@pytest.mark.parametrize("has_new_file", [False, True])
def test_new_digests_are_checked_in_the_lane(setup: Setup, has_new_file: bool) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        await assert_checked(pair, client)
        if has_new_file:
            pair.alpha.engine.run_turn(pair.alpha.volume.verification.digests.restart)
        await pair.ask(client, write(AT, DATA[::-1]))
        await cover(pair)
        await pair.warm_up(client)
        with staying_in_lane(pair):
            await assert_checked(pair, client, DATA[::-1])

    run_pair(setup, scenario)


def test_with_off_the_lane_only_counts(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_covered_data(pair)
        state = pair.alpha.volume.verification.state
        state.read_check = ReadCheck.OFF
        await pair.warm_up(client)
        with staying_in_lane(pair):
            await pair.ask(client, READ)
        await pair.until(lambda: state.reads.read_bytes == len(DATA), "the read is counted")
        assert not state.reads.checked_bytes

    run_pair(setup, scenario)


def test_a_replaced_file_stays_open_until_the_kernel_has_no_transfer(tmp_path: Path) -> None:
    running = [(1, False)]
    lane: Any = SimpleNamespace(set_digest_file=lambda *_: None, running=lambda: running)
    lent = LentDigestFile()
    lent.follow(lane, DiskFolder(str(tmp_path)).create("r0"))
    replaced = weakref.ref(lent.file)
    lent.follow(lane, None)
    gc.collect()
    assert replaced() is not None
    running.clear()
    lent.follow(lane, None)
    assert replaced() is None
