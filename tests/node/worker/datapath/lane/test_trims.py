"""In a real data path, the lanes of both nodes punch the holes of small trims."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path
from unittest import mock

import pytest

from nbdserver.protocol import NBD_CMD_TRIM
from repl.core.model.pins import Pins
from repl.disk.replica.backing import Backing
from repl.disk.replica.samples import Sampler
from repl.node.worker.datapath.lane import driver, handover
from tests.fuzz.lane.client import Client, Request, write
from tests.fuzz.lane.pair import Node, Pair, Setup, run_pair
from tests.support.failing_disk import FailingDisk

BLOCK = 4096
DATA = b"d" * 4 * BLOCK
TRIM = Request(NBD_CMD_TRIM, 2 * BLOCK, 2 * BLOCK)
TRIMMED = DATA[:BLOCK] + bytes(2 * BLOCK) + DATA[:BLOCK]


@pytest.fixture
def setup(monkeypatch: pytest.MonkeyPatch) -> Setup:
    """A pair without pins, whose lanes never go to sleep."""
    monkeypatch.setattr(Pins, "end_round", lambda pins: [])
    monkeypatch.setattr(Pins, "begin_round", lambda pins, _is_busy: None)
    monkeypatch.setattr(Sampler, "_seed_pins", lambda sampler: None)
    monkeypatch.setattr(driver, "IDLE_S", 1000.0)
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)
    return Setup()


async def client_with_data(pair: Pair) -> Client:
    client = pair.client()
    await pair.warm_up(client)
    await pair.ask(client, write(BLOCK, DATA))
    return client


def has_hole(node: Node) -> bool:
    return os.lseek(node._files.backing.fileno(), BLOCK, os.SEEK_HOLE) == TRIM.offset


def assert_trimmed(pair: Pair) -> None:
    for node in (pair.alpha, pair.beta):
        assert not node.volume.failed
        assert node.content()[BLOCK:][: len(DATA)] == TRIMMED


def test_both_lanes_punch_the_hole(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_data(pair)
        with mock.patch.object(Backing, "punch", side_effect=AssertionError("Python has it")):
            assert (await pair.ask(client, TRIM)).has_succeeded
        assert_trimmed(pair)
        assert has_hole(pair.alpha) and has_hole(pair.beta)

    run_pair(setup, scenario)


def test_a_preallocated_secondary_keeps_its_space(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_data(pair)
        pair.beta._files.backing.keeps_space = True
        with mock.patch.object(Backing, "punch", autospec=True, side_effect=Backing.punch) as punch:
            await pair.ask(client, TRIM)
        punch.assert_called_once_with(pair.beta._files.backing, TRIM.offset, TRIM.length)
        assert_trimmed(pair)

    run_pair(setup, scenario)


def test_a_trim_that_is_recalled_before_its_receipt_ends_in_python(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await client_with_data(pair)
        pair.alpha_tap.end.pause_reading()
        exchange = client.ask(TRIM, cuts=False)
        lane = pair.alpha.volume.state.lane
        await pair.until(lane.spans, "the lane has begun the trim")
        pair.alpha.engine.run_turn(lane.recall)
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: client.is_done, "the reply")
        assert exchange.has_succeeded
        assert_trimmed(pair)

    run_pair(setup, scenario)


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_python_zeroes_what_the_kernel_refuses_to_punch(
    setup: Setup, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Backing, "hole_unit_bytes", BLOCK)

    async def scenario(pair: Pair) -> None:
        client = await client_with_data(pair)
        with mock.patch.object(Backing, "punch", autospec=True, side_effect=Backing.punch) as punch:
            assert (await pair.ask(client, TRIM)).has_succeeded
        punch.assert_called_once_with(getattr(pair, name)._files.backing, TRIM.offset, TRIM.length)
        assert_trimmed(pair)

    with FailingDisk.make(tmp_path) as disk:
        run_pair(dataclasses.replace(setup, disks={name: disk.mount}), scenario)
