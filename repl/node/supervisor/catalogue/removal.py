"""Stopping a volume for its deletion or its rename, or because its replica is retired."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from repl.api.commands import SnapshotList
from repl.api.status import holders_of, is_connected
from repl.api.usage import local_use
from repl.cluster.catalogue.model.entries import Trouble
from repl.messages.errors import Refused, ReplError
from repl.messages.fences import describe_hold
from repl.messages.steps import Step, Steps
from repl.node.supervisor.snapshots import devices
from repl.node.supervisor.volumes import SupervisedVolumes

#: In a rename, a primary waits this long for its peer to stop first.
PEER_STOPS_S: Final = 5.0
PEER_PAUSE_S: Final = 0.1


@contextlib.asynccontextmanager
async def vacated(volumes: SupervisedVolumes, name: str) -> AsyncIterator[None]:
    """Keep new clients out, and stop the services. Raises ReplError if one does not stop.

    After an error, also of the block, clients are admitted and the services start again.
    """
    if (worker := volumes.workers.get(name)) is None:
        raise _overtaken(name)
    async with worker.gate.turn:
        if volumes.workers.get(name) is not worker:
            raise _overtaken(name)
        worker.gate.close()
        try:
            async with volumes[name].lifecycle.services.stopped_for_good():
                yield
        except BaseException:
            worker.gate.reopen()
            raise


def _overtaken(name: str) -> Refused:
    what = f"{name} has left this node, or has another name by now."
    return Refused(what, "another request was faster", "replctl list", code="VOLUME_BUSY")


async def stop(volumes: SupervisedVolumes, name: str, by: str, *, is_retired: bool) -> None:
    """Stop the services and the volume. Raises ReplError while anything else uses it.

    The NBD clients of a retired replica are closed, because no primary answers them any more.
    """
    lifecycle = volumes[name].lifecycle
    volumes[name].worker.gate.close()
    if lifecycle.services.has_started:
        await lifecycle.services.stop(closing=True)
    status = await volumes[name].worker.await_volume()
    attachment = volumes.attachment_of(name)
    drops_clients = is_retired and attachment is None and not status["serving"]
    status = status | {"attachment": attachment, "is_creating": volumes[name].settings.is_creating}
    if not drops_clients and (refusal := local_use(status)):
        raise refusal
    await lifecycle.stop(by, drop_clients=drops_clients)


async def detach_unused_snapshots(volumes: SupervisedVolumes, name: str, control: Path) -> None:
    """Remove the unused devices of this replica's snapshots, which keep it from stopping.

    The devices of another volume with the same name stay. Raises ReplError.
    """
    worker = volumes[name].worker
    if not (await worker.await_volume()).get("snapshot_clients"):
        return
    ids = {each["id"] for each in (await worker.run(SnapshotList()))["snapshots"]}
    await devices.detach_unused(control, name, lambda _name, snapshot_id: snapshot_id in ids)


async def stop_for_rename(volumes: SupervisedVolumes, name: str, by: str) -> None:
    """Stop a volume that is to start under another name. Raises ReplError while it is in use.

    The primary stops last. Otherwise its peer would take over, and start the services.
    """
    worker = volumes[name].worker
    worker.gate.close()
    until_s = time.monotonic() + PEER_STOPS_S
    while True:
        status = await worker.await_volume()
        is_awaiting = status["role"] == "primary" and any(map(is_connected, status["peers"]))
        if not is_awaiting or time.monotonic() > until_s:
            break
        await asyncio.sleep(PEER_PAUSE_S)
    what = f"{name} cannot get its new name yet."
    # A holder's device that is away for a moment would never find the volume again.
    for holder in holders_of(status):
        advice: Steps = Step("unmount it, or", f"replctl detach {name}", node=holder["node"])
        raise Refused(what, f"it is {describe_hold(holder['node'])}", advice, code="VOLUME_IN_USE")
    try:
        await stop(volumes, name, by, is_retired=False)
    except Refused as refusal:
        advice = f"end what uses {name} on this node. The rename then finishes by itself"
        raise Refused(what, refusal.why, advice, code=refusal.code) from None


def trouble_of(name: str, error: ReplError | OSError) -> Trouble:
    """Return why a replica is not put away, brought back or renamed."""
    if isinstance(error, OSError):
        why = f"the files of {name} cannot be moved: {error.strerror or 'the disk hangs'}"
        return Trouble("NODE_LAGS", why, "check that disk")
    is_final = error.code == "VOLUME_IN_USE"
    return Trouble(error.code, f"{error.what.rstrip('.')}: {error.why}", error.advice, is_final)
