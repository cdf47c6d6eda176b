"""The samples of this node's replicas, for its own `replctl top` and for that of other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from repl.api import samples
from repl.api.declaration import PeerCommand
from repl.api.replicas import other_replicas
from repl.api.samples import VolumeSample
from repl.api.schema import VolumeStatus
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.supervisor.remote.peer_calls import PeerHandlers
from repl.node.supervisor.workers.worker_process import WorkerProcess


class SamplePeer(PeerCommand, verb="sample", result="replica"):
    """Return the `ReplicaSample` of the volume. Nodes without a cluster take no other calls."""


def peer_handlers(node: str, worker: WorkerProcess) -> PeerHandlers:
    """Return what the supervisor of the volume's peer may call."""

    async def on_sample(_command: SamplePeer) -> Message:
        return {"replica": samples.of_status(await _current_status(worker), node)}

    return {SamplePeer: on_sample}


async def sample_here(
    node: str, workers: Iterable[tuple[WorkerProcess, int]]
) -> list[VolumeSample]:
    """Sample this node's volumes. Each worker comes with its id in the catalogue, or 0."""

    async def sample(worker: WorkerProcess, entry_id: int) -> VolumeSample:
        status = await _current_status(worker)
        return of_volume(status | {"entry_id": f"{entry_id:016x}" if entry_id else ""}, node)

    return await asyncio.gather(*(sample(worker, entry_id) for worker, entry_id in workers))


def of_volume(status: VolumeStatus, node: str) -> VolumeSample:
    """Return a volume with only the replica on `node`, and its other nodes as unanswered."""
    others = [peer["name"] for peer in other_replicas(status)]

    return {
        "name": status["name"],
        # Two pairs of a cluster may each have a volume of this name in their files.
        "id": status.get("entry_id") or ",".join(sorted([node, *others])),
        "replicas": [samples.of_status(status, node)],
        "unanswered": others,
    }


async def _current_status(worker: WorkerProcess) -> VolumeStatus:
    """Return a status with current counters. An idle worker is not disturbed for it."""
    status = worker.last_volume()
    if status["clients"] and not worker.rest.is_resting:
        return await worker.ask_volume()
    if "latency" not in status:
        return status
    # Whatever it has counted since its last status goes into the next interval.
    return status | {"latency": status["latency"] | {"clock_s": volume_now_s()}}
