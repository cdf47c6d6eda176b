"""Ask this node's replica whether a clone of the nodes has made one of its volume's backups."""

from __future__ import annotations

import contextlib

from repl.api.client import Client
from repl.api.replicas import is_follower
from repl.api.status import is_in_sync, read_volume
from repl.backup.history import choosing, twins
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import bookmarks_of, line_of
from repl.messages.errors import Refused, ReplError


def _replica(client: Client, volume: str) -> twins.Replica | None:
    """Return None if this node has no replica that can tell. Call it after reading the backups."""
    with contextlib.suppress(ReplError):
        status = read_volume(client.volume_here(volume))
        if (generation := status.get("generation")) and not is_follower(status):
            return twins.Replica(
                node=client.status()["node"],
                line=line_of(client, volume)["id"],
                generation=generation["counter"],
                is_primary=status["role"] == "primary",
                is_in_sync=is_in_sync(status),
                has_primary_peer=any(each["role"] == "primary" for each in status["peers"]),
                bookmarks=bookmarks_of(client, volume),
            )
    return None


def mark_twins(client: Client, store: Store, volume: str) -> bool:
    """Mark the volume's fork if another copy backs up into it. Raises ReplError.

    Return whether only the primary can tell that.
    """
    try:
        line = line_of(client, volume)["id"]
    except ReplError:  # the backup has the better error
        return False
    backups = twins.unexamined(store, volume, line)
    if not backups or (replica := _replica(client, volume)) is None:
        return False
    found = next(filter(replica.disowns, backups), None)
    if found is None:
        return any(map(replica.doubts, backups))
    try:
        twins.mark(store, found)
    except ReplError as error:
        if error.code != "STORE_FULL":  # the schedule must still check the backups
            raise
    return False


def require_no_doubt(client: Client, store: Store, volume: str) -> None:
    """Raise Refused on a secondary that must leave a backup to the primary."""
    if mark_twins(client, store, volume):
        raise Refused(
            f"The secondary does not back {volume} up.",
            "it has no record of a recent backup, and only the primary can tell who has made that",
            "back it up on the primary, with --here",
            code="BACKUP_FOREIGN",
        )


def require_no_twins(client: Client, store: Store, latest: Manifest) -> None:
    """Raise Refused if this node's replica shows that a clone has made the latest backup.

    The store has no mark until one of the copies backs up after the other.
    """
    replica = _replica(client, latest.volume)
    if replica is not None and replica.disowns(latest):
        raise choosing.refusal_of_twins(store, latest)
