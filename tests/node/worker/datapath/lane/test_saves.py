"""In a real data path, the first writes after a snapshot are saved while the lane runs."""

from __future__ import annotations

from unittest import mock

import pytest

from repl.core import actions
from repl.core.model.pins import Pins
from repl.disk.replica.snapshots import reading
from repl.node.worker.datapath.lane import driver
from tests.fuzz.lane.client import write
from tests.fuzz.lane.pair import Pair, Setup, run_pair

BLOCK = 4096
COUNT = 24
ROUNDS_MAX = 20


@pytest.mark.parametrize("event_loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("depth", [1, 8])
def test_both_nodes_keep_the_old_blocks_in_open_saves(
    event_loop: str, depth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pins, "end_round", lambda pins: [])
    monkeypatch.setattr(Pins, "begin_round", lambda pins, _is_busy: None)
    monkeypatch.setattr(driver, "IDLE_S", 1000.0)

    async def scenario(pair: Pair) -> None:
        client = pair.client()
        await pair.warm_up(client)

        async def write_all(version: int) -> None:
            for number in range(1, COUNT + 1):
                client.ask(write(2 * number * BLOCK, bytes([version, number]) * 2048), cuts=False)
                if not number % depth:
                    await pair.until(lambda: client.is_done, "the replies")

        nodes = (pair.alpha, pair.beta)
        spies = [mock.Mock(wraps=node.volume.snapshots.on_batch_saved) for node in nodes]
        for node, spy in zip(nodes, spies, strict=True):
            node.volume.snapshots.on_batch_saved = spy
        await write_all(1)
        # Both nodes and the client share one event loop, whose work may end each run of a round.
        for version in range(2, ROUNDS_MAX):
            before = pair.alpha.content()[: (2 * COUNT + 1) * BLOCK]
            await pair.command(actions.TakeSnapshot(f"s{version}"))
            await pair.warm_up(client)  # a lane that the cut has refused rests for a moment
            for spy in spies:
                spy.reset_mock()
            await write_all(version)
            for node in nodes:
                area = node.engine.snapshot_jobs.area
                assert area is not None
                newest = area.view.index.snapshots[-1]
                assert reading.read(area, newest.id, 0, len(before)) == before
                assert not node.content().startswith(before)
            if all(spy.called for spy in spies):
                break
        assert all(spy.called for spy in spies)

    run_pair(Setup(event_loop=event_loop), scenario)
