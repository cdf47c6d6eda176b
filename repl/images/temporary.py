"""The snapshot that an export or a clone reads. The daemon deletes one that is left behind."""

from __future__ import annotations

import contextlib
import time

from repl.api.client import Client
from repl.api.commands import SnapshotCreate, SnapshotDelete, SnapshotList
from repl.api.images import temporary_name
from repl.api.snapshots import doubt_of
from repl.backup.observer import Observer
from repl.backup.taking.snapshot import POLL_PAUSE_S, SETTLE_S
from repl.messages.errors import Refused, ReplError


def new_name(client: Client, volume: str, purpose: str) -> str:
    """Return a name for the snapshot of an "export" or a "clone". Raises ReplError."""
    if client.volume(volume).get("is_creating"):
        raise Refused(
            f"{volume} cannot be copied yet.",
            "its creation has not finished",
            f"replctl list {volume}",
            code="VOLUME_BUSY",
        )
    return temporary_name(purpose, volume_id_of(client, volume))


def volume_id_of(client: Client, volume: str) -> str:
    """Return the id to which the names of the volume's temporary snapshots are tied."""
    return str(client.run(SnapshotList(), volume)["volume_id"])


def take(client: Client, volume: str, name: str, observer: Observer) -> None:
    """Take the snapshot as an operator's is taken, with programs and a freeze. Raises ReplError."""
    taken = client.run(SnapshotCreate(name=name), volume, SnapshotCreate.timeout_s)
    if doubt := doubt_of(client, volume, taken):
        observer.warn(doubt)
    # A replica that is catching up takes no part in a snapshot, and hears of it a moment later.
    until_s = time.monotonic() + SETTLE_S
    while not _is_listed(client, volume, name) and time.monotonic() < until_s:
        time.sleep(POLL_PAUSE_S)


def _is_listed(client: Client, volume: str, name: str) -> bool:
    return any(each["name"] == name for each in client.run(SnapshotList(), volume)["snapshots"])


def delete(client: Client, volume: str, name: str) -> None:
    """Delete the snapshot, if that works at once."""
    with contextlib.suppress(ReplError):
        client.run(SnapshotDelete(name=name), volume)
