"""The parts of a snapshot on several nodes keep in step, and none is left waiting."""

import asyncio
from functools import partial

import pytest

from repl.api.binding import Binding
from repl.api.commands import SnapshotCreate
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.snapshots import joint
from repl.node.supervisor.snapshots.taking import Stage
from repl.node.tasks import Tasks
from tests.node.supervisor.services.test_runner import in_loop

PARTS = {"alpha": ["data"], "beta": ["wal"]}


class Primaries:
    """Two nodes. beta is slow, and may fail at a stage or be cut off from then on."""

    def __init__(self, fails_at=None, cut_off_at=None):
        self.stages = []
        self.snapshots = set()
        self.tasks = Tasks()
        self._fails_at = fails_at
        self._cut_off_at = cut_off_at
        self._is_cut_off = False
        self._parts = {
            node: joint.Parts(partial(self._take, node, asyncio.Lock()), self.tasks)
            for node in PARTS
        }

    async def _take(self, node, lock, _command, meet):
        async with lock:
            for stage in Stage:
                if node == "beta":
                    await asyncio.sleep(0.001)
                    if stage is self._fails_at:
                        raise Refused("beta has failed.", code="SNAPSHOT_FAILED")
                self.stages.append(stage)
                if stage is not Stage.CUT:
                    await meet(stage)
        self.snapshots.add(node)
        return {"ids": {volume: f"id-of-{volume}" for volume in PARTS[node]}}

    async def _run_on(self, node, command):
        self._is_cut_off |= command.stage == self._cut_off_at
        if node == "beta" and self._is_cut_off:
            raise Refused("Cannot reach beta.", code="NODE_UNREACHABLE")
        return await self._parts[node].step(command)

    async def _discard(self, node, volume, deletion):
        if Binding.parse(deletion.meant).parts == (f"id-of-{volume}",):
            self.snapshots.remove(node)

    async def take(self, parts=PARTS):
        return await joint.coordinate(parts, SnapshotCreate(name="s"), self._run_on, self._discard)


@in_loop
async def test_no_node_passes_a_stage_before_all_have_reached_it():
    nodes = Primaries()
    await nodes.take()
    assert nodes.stages == sorted([*Stage] * 2)


@pytest.mark.parametrize("stage", Stage)
@pytest.mark.parametrize("fault", ["fails_at", "cut_off_at"])
@in_loop
async def test_after_a_fault_each_part_ends_and_no_snapshot_is_left(fault, stage, monkeypatch):
    monkeypatch.setattr(joint, "LASTS_S", 0.1)
    nodes = Primaries(**{fault: stage})
    with pytest.raises(ReplError):
        await nodes.take()
    await nodes.tasks.wait()
    assert not nodes.snapshots


@in_loop
async def test_two_coordinators_do_not_wait_for_each_other():
    nodes = Primaries()
    await asyncio.gather(nodes.take(), nodes.take(dict(reversed(PARTS.items()))))
    assert nodes.stages.count(Stage.CUT) == 4
