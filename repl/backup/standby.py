"""Keep a standby at the newest backup of its source."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from repl.api.commands import Grow, SnapshotDelete, SnapshotList
from repl.api.schema import StandbyStatus
from repl.api.standby import snapshot_name
from repl.backup.apply import Target
from repl.backup.manifest import Manifest
from repl.backup.store import Damaged, Store
from repl.vocabulary.errors import NoSuchThing, ReplError

#: The kinds and names of the snapshots that an update of a standby leaves.
_LEFTOVERS = (("restored", "restored-"), ("rollback", "before-update-"))


def newest(store: Store, source: str) -> Manifest:
    """Return the newest backup of a volume.

    Raises Damaged for a newer manifest that cannot be read, because it may be that backup.
    """

    def refuse(damage: Damaged) -> None:
        raise damage

    for each in store.manifests(refuse):
        if each.volume == source:
            return each
    raise NoSuchThing(
        f"The store {store.location} has no backup of {source}.",
        "the name is mistyped, or its first backup is not published yet",
        f"replctl backup list {store.backend.words}",
        code="NO_SUCH_BACKUP",
    )


def is_current(target: Target, standby: StandbyStatus, manifest: Manifest) -> bool:
    """Return whether a standby holds this backup, and can serve it."""
    listing = target.client.run(SnapshotList(), target.volume)
    names = {each["name"] for each in listing["snapshots"] if each["kind"] == "restored"}
    is_whole = listing["summary"]["rollback"] is None and snapshot_name(standby["backup"]) in names
    return is_whole and manifest.id == standby["backup"]


def make_room(target: Target, manifest: Manifest) -> None:
    """Grow the volume to the backup's size, if it is smaller. Raises ReplError."""
    while target.client.volume(target.volume)["size_bytes"] < manifest.size_bytes:
        target.client.run(Grow(size_bytes=manifest.size_bytes), target.volume)


def tidy(target: Target, kept: StandbyStatus | None, own: Collection[str]) -> None:
    """Delete what a restore and the earlier ones have left. One that is in use goes the next time.

    `own` names that restore's snapshots. Newer ones may belong to the next restore.
    """
    spared = "" if kept is None else snapshot_name(kept["backup"])
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    while listed and listed[-1]["name"] not in own:
        listed.pop()
    for each in listed:
        name = each["name"]
        is_left = any(each["kind"] == kind and name.startswith(stem) for kind, stem in _LEFTOVERS)
        if is_left and name != spared:
            with contextlib.suppress(ReplError):
                target.client.run(SnapshotDelete(name=name), target.volume)
