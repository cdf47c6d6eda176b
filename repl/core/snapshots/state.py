"""The fields that the parts of snapshots share."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class SnapshotState:
    """`Keeper` changes the first two fields, `Rollback` three more, and `Suspicion` the last."""

    #: Whether this node knows the frames of snapshots. Its hello says so.
    keeps_snapshots: bool = False
    #: The id of the snapshot with this replica's content from before its resync, or 0.
    image_id: int = 0
    #: No client may be served, because a rollback to a snapshot has not ended.
    is_rolling_back: bool = False
    #: The snapshots that must stay. While a rollback replaces a stuck one, both targets do.
    target_ids: frozenset[int] = frozenset()
    #: Whether the volume follows the backups of another one.
    is_standby: bool = False
    #: A promotion or a resync waits until the snapshots are marked as suspect.
    is_mark_awaited: bool = False
