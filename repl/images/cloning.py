"""Copy a volume: take a temporary snapshot, and have the cluster create a volume from it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from repl.api import orders
from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import BackupTable
from repl.api.images import is_temporary
from repl.api.snapshots import find_to_read
from repl.backup.history import carried
from repl.backup.observer import Observer
from repl.images import temporary
from repl.messages.errors import NoSuchThing, Refused, ReplError

#: Services, schedules and programs act on the original's behalf, and `prefer` names its node.
NOT_INHERITED: Final = frozenset(
    {"start", "snapshots", "backup", "snapshot_before", "snapshot_after", "prefer"}
)

#: Runs `ClusterCreate` with a source, and the settings that the copy inherits.
Create = Callable[[str, list[str]], orders.Reply]


def inherited_settings(volume: Mapping[str, Any]) -> list[str]:
    """Return the KEY=VALUE words that a copy gets from a volume of the listing."""
    settings = {key: value for key, value in volume["settings"].items() if key not in NOT_INHERITED}
    settings["replicas"] = volume["replicas"]["wanted"] if volume.get("replicas") else 2
    return [carried.word(key, value) for key, value in settings.items()]


def clone(
    client: Client, original: str, name: str, create: Create, observer: Observer
) -> orders.Reply:
    """Copy VOL or VOL@SNAPSHOT to the new volume `name`. Raises ReplError.

    The cluster goes on with the copy if this process ends. A repetition waits for that copy.
    """
    volume, _, snapshot = original.partition("@")
    listed = {each["name"]: each for each in orders.request(client, ClusterList())["volumes"]}
    if volume not in listed:
        raise NoSuchThing(f"The cluster has no volume {volume}.", "", "replctl list")
    if listed[volume]["id"] is None:  # only its own nodes know the settings in their files
        listed[volume]["settings"] = client.run(BackupTable(), volume)["settings"]
    settings = inherited_settings(listed[volume])
    if snapshot:
        with contextlib.suppress(ReplError):  # the cluster decides, and may read another node
            find_to_read(client, volume, snapshot, observer.warn)
        return create(original, settings)
    if name in listed:
        snapshot = _snapshot_in_use(client, listed[name], volume)
    else:
        snapshot = temporary.new_name(client, volume, "clone")
        temporary.take(client, volume, snapshot, observer)
    source = f"{volume}@{snapshot}"
    try:
        reply = create(source, settings)
    except ReplError as error:
        if _is_unneeded(client, source, error):
            temporary.delete(client, volume, snapshot)
        raise
    if reply["done"]:
        temporary.delete(client, volume, snapshot)
    return reply


def _snapshot_in_use(client: Client, existing: Mapping[str, Any], volume: str) -> str:
    """Return the snapshot from which an earlier `clone` still fills a volume. Raises Refused."""
    source, _, snapshot = existing["source"].partition("@")
    is_being_copied = existing["is_creating"] and source == volume
    if is_being_copied and is_temporary(snapshot, temporary.volume_id_of(client, volume)):
        return str(snapshot)
    raise Refused(
        f"Cannot create {existing['name']}.",
        "a volume of that name exists",
        "choose another name",
        code="VOLUME_EXISTS",
    )


def _is_unneeded(client: Client, source: str, error: ReplError) -> bool:
    """Return whether it is certain after this error that no creation copies the snapshot."""
    if error.code in ("ORDER_UNCERTAIN", "TIMED_OUT"):
        return False
    try:
        cluster = client.run(ClusterList())
    except ReplError:
        return False
    is_copied = any(each["is_creating"] and each["source"] == source for each in cluster["volumes"])
    return not (cluster["stale"] or is_copied)
