"""Removing a replica that is deleted or retired."""

from __future__ import annotations

import contextlib
import os

from repl.api.usage import local_use
from repl.catalogue.entries import Replica, VolumeEntry
from repl.catalogue.reports import Trouble
from repl.config.settings import VolumeSettings
from repl.core.model.retirement import is_dispensable
from repl.node.supervisor import removed_volumes
from repl.node.supervisor.volumes import Volumes
from repl.store.metadata import file as metafile
from repl.store.metadata.commit import read_body
from repl.vocabulary.errors import Refused, ReplError


async def stop(volumes: Volumes, name: str, by: str, *, is_retired: bool) -> None:
    """Stop the services and the volume. Raises ReplError while anything else uses it.

    The NBD clients of a retired replica are closed, because no primary answers them any more.
    """
    lifecycle = volumes[name].lifecycle
    if lifecycle.services.has_started:
        await lifecycle.services.stop(closing=True)
    status = await volumes[name].worker.await_volume()
    attachment = volumes.attachment_of(name)
    drops_clients = is_retired and attachment is None and not status["serving"]
    if not drops_clients and (refusal := local_use(status | {"attachment": attachment})):
        raise refusal
    await lifecycle.stop(by, drop_clients=drops_clients)


def discard(
    state_dir: str, node: str, settings: VolumeSettings, entry: VolumeEntry, replica: Replica
) -> str:
    """Delete a stopped replica's files, and return a note. Blocks. Raises OSError and ReplError.

    A retired replica stays if it may hold a write that the volume lacks, or has only damaged.
    """
    name, path = settings.name, metafile.metadata_path(state_dir, settings.name)
    try:
        file = metafile.open_for_reading(path)
    except FileNotFoundError:
        return ""
    with contextlib.closing(file):
        record = read_body(file, name).facts
    if entry.volume_id and record.volume_id not in (0, entry.volume_id):
        return f"Nothing was deleted: {replica.backing} holds another volume."
    retired = next((each for each in entry.retired if each.replica.id == replica.id), None)
    if retired is None or entry.is_deleted or retired.is_given_up:
        is_needless = True
    else:
        is_needless = is_dispensable(record, retired.generations)
    if not is_needless:
        raise Refused(
            f"The former replica of {name} is kept in {replica.backing} on {node}.",
            "it may hold data that the volume lacks, or has only in damaged form",
            f"copy what you need from it, then:  replctl delete {name} --former-on {node} "
            f"--confirm {name}",
            code="REPLICA_KEPT",
        )
    note = removed_volumes.delete_data(state_dir, settings, node)
    if os.path.exists(path) and not os.path.lexists(replica.backing):
        removed_volumes.free_name(state_dir, settings)  # a crash has interrupted the deletion
    return note


def trouble_of(name: str, error: ReplError | OSError) -> Trouble:
    """Return why a replica is not removed."""
    if isinstance(error, OSError):
        why = f"the files of {name} cannot be removed: {error.strerror or 'the disk hangs'}"
        return Trouble("NODE_LAGS", why, "check that disk")
    is_final = error.code in ("REPLICA_KEPT", "VOLUME_IN_USE")
    return Trouble(error.code, f"{error.what.rstrip('.')}: {error.why}", error.next_step, is_final)
