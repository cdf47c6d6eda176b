"""The snapshot that an export or a clone reads. The daemon deletes one that is left behind."""

from __future__ import annotations

import contextlib

from repl.api.client import Client
from repl.api.commands import SnapshotCreate, SnapshotDelete
from repl.api.snapshots import doubt_of
from repl.backup.observer import Observer
from repl.messages.errors import Refused, ReplError


def take(client: Client, volume: str, name: str, observer: Observer) -> None:
    """Take the snapshot as an operator's is taken, with programs and a freeze. Raises ReplError."""
    if client.volume(volume).get("is_creating"):
        raise Refused(
            f"{volume} cannot be copied yet.",
            "its creation has not finished",
            f"replctl list {volume}",
            code="VOLUME_BUSY",
        )
    taken = client.run(SnapshotCreate(name=name), volume, SnapshotCreate.timeout_s)
    if doubt := doubt_of(client, volume, taken):
        observer.warn(doubt)


def delete(client: Client, volume: str, name: str) -> None:
    """Delete the snapshot, if that works at once."""
    with contextlib.suppress(ReplError):
        client.run(SnapshotDelete(name=name), volume)
