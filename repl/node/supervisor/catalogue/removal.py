"""Stopping a volume for its deletion, or because its replica is retired."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from repl.api.usage import local_use
from repl.cluster.catalogue.entries import Trouble
from repl.messages.errors import ReplError
from repl.node.supervisor.volumes import SupervisedVolumes


@contextlib.asynccontextmanager
async def vacated(volumes: SupervisedVolumes, name: str) -> AsyncIterator[None]:
    """Keep new clients out, and stop the services. Raises ReplError if one does not stop.

    After an error, also of the block, clients are admitted and the services start again.
    """
    volume = volumes[name]
    volume.worker.is_closing = True
    try:
        async with volume.lifecycle.services.stopped_for_good():
            yield
    except BaseException:
        volume.worker.is_closing = False
        raise


async def stop(volumes: SupervisedVolumes, name: str, by: str, *, is_retired: bool) -> None:
    """Stop the services and the volume. Raises ReplError while anything else uses it.

    The NBD clients of a retired replica are closed, because no primary answers them any more.
    """
    lifecycle = volumes[name].lifecycle
    volumes[name].worker.is_closing = True
    if lifecycle.services.has_started:
        await lifecycle.services.stop(closing=True)
    status = await volumes[name].worker.await_volume()
    attachment = volumes.attachment_of(name)
    drops_clients = is_retired and attachment is None and not status["serving"]
    if not drops_clients and (refusal := local_use(status | {"attachment": attachment})):
        raise refusal
    await lifecycle.stop(by, drop_clients=drops_clients)


def trouble_of(name: str, error: ReplError | OSError) -> Trouble:
    """Return why a replica is not put away, or not brought back."""
    if isinstance(error, OSError):
        why = f"the files of {name} cannot be moved: {error.strerror or 'the disk hangs'}"
        return Trouble("NODE_LAGS", why, "check that disk")
    is_final = error.code == "VOLUME_IN_USE"
    return Trouble(error.code, f"{error.what.rstrip('.')}: {error.why}", error.next_step, is_final)
