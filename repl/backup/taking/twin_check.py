"""Ask this node's replica whether a clone of the nodes has made one of its volume's backups."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from repl.api.client import Client
from repl.api.replicas import is_follower
from repl.api.status import is_in_sync, read_volume
from repl.backup.history import choosing, twins
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import bookmarks_of, line_of
from repl.messages.errors import Refused, ReplError


def _replica(client: Client, volume: str, suspects: Collection[str] = ()) -> twins.Replica | None:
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
                suspects=suspects,
            )
    return None


def mark_twins(client: Client, store: Store, volume: str, *, can_defer: bool = False) -> bool:
    """Mark the volume's fork if another copy backs up into it. Raises ReplError.

    Return whether only the primary can tell that.
    can_defer: whether the primary then does the work in place of its secondary.
    """
    try:
        line = line_of(client, volume)["id"]
    except ReplError:  # the backup has the better error
        return False
    backups = twins.unexamined(store, volume, line)
    if not backups or (replica := _replica(client, volume, twins.suspects(store, line))) is None:
        return False
    found = list(filter(replica.disowns, backups))
    if not found:
        return any(map(replica.doubts, backups))
    # A node that was reverted to an image has forgotten its own backups, but its primary has not.
    defers = can_defer and replica.has_primary_peer and not any(map(replica.predates, found))
    try:
        if defers:
            twins.suspect(store, found)
        else:
            twins.mark(store, found[0])
    except ReplError as error:
        if error.code != "STORE_FULL":  # the schedule must still check the backups
            raise
    return defers


def require_no_doubt(client: Client, store: Store, volume: str) -> None:
    """Raise Refused on a secondary that must leave a backup to the primary."""
    if mark_twins(client, store, volume, can_defer=True):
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
