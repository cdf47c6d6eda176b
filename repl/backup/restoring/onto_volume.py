"""The steps that every restore onto a volume shares, a standby's update among them."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from typing import Any, Final, TypeVar

from repl.api.client import Client
from repl.api.commands import SnapshotList
from repl.api.schema import StandbyStatus, VolumeStatus
from repl.api.standby import SALVAGED_STEM, snapshot_name
from repl.api.status import read_volume
from repl.attach.client.extents import data_extents
from repl.backup.history import descent
from repl.backup.observer import Observer
from repl.backup.restoring.apply import Applied, Target, apply
from repl.backup.restoring.restore import lost_ranges
from repl.backup.restoring.standby import require_free_name, tidy
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import line_of
from repl.messages.errors import Refused, from_json
from repl.messages.steps import Advice, Step
from repl.messages.units import format_size

BUSY_PAUSE_S: Final = 0.5
T = TypeVar("T")


def require_primary(client: Client, volume: str) -> VolumeStatus:
    """Return the volume's status. Raises ReplError unless this node is its primary."""
    fields = client.volume_here(volume)
    if isinstance(fields.get("problem"), dict):
        raise from_json(fields["problem"])
    found = read_volume(fields)
    if (advice := found.get("recovery")) is not None:
        code = "VOLUME_NOT_SERVED" if found["role"] == "primary" else "NOT_PRIMARY"
        raise Refused(
            f"Nothing is changed on {volume}.", advice["why"], Advice.from_json(advice), code=code
        )
    if found["role"] != "primary":
        primary = found["export"]["primary"]
        raise Refused(
            f"Nothing is changed on {volume}.",
            "this node is not its primary",
            Step(f"run the command on {primary}", node=primary)
            if primary
            else f"replctl promote {volume}",
            code="NOT_PRIMARY",
        )
    return found


def require_room(client: Client, volume: str, manifest: Manifest) -> None:
    """Raise ReplError unless the volume is primary here, and at least as large as the backup."""
    size_bytes = require_primary(client, volume)["size_bytes"]
    if size_bytes < manifest.size_bytes:
        raise Refused(
            f"Backup {manifest.id} does not fit onto {volume}.",
            f"it has {format_size(manifest.size_bytes)}, and the volume {format_size(size_bytes)}",
            f"replctl volume grow {volume} {manifest.size_bytes}",
            code="RESTORE_TOO_LARGE",
        )


def is_blank(target: Target) -> bool:
    """Return whether the volume has no data, and no rollback that could bring some back."""
    size_bytes = target.client.volume(target.volume)["size_bytes"]
    if target.client.run(SnapshotList(), target.volume)["summary"]["rollback"]:
        return False
    return next(data_extents(target.address, target.volume, size_bytes), None) is None


def apply_onto(
    store: Store,
    manifest: Manifest,
    target: Target,
    observer: Observer,
    before: StandbyStatus | None = None,
    after: StandbyStatus | None = None,
    **options: Any,
) -> Applied:
    """Restore a backup as `apply` does, and delete the snapshots that are of no further use."""
    if after is not None:
        require_free_name(target, manifest)
    with (
        observer.running(f"{target.volume}: compared") as comparing,
        observer.running(f"{target.volume}: written") as writing,
    ):
        options["warn"] = observer.warn
        done = apply(store, manifest, target, before, after, comparing, writing, **options)
    own = (done.undo, *map(snapshot_name, (manifest.id, SALVAGED_STEM + manifest.id)))
    # Nobody was asked before a restore that is only for a blank volume.
    tidy(target, after, own, only_own=options.get("only_blank", False))
    if after is None and (line := line_of(target.client, target.volume)["id"]) != manifest.line:
        if not lost_ranges(store, manifest):
            descent.note_restored(store, line, manifest.id)
        descent.note_origin(store, line, manifest)
    return done


def reply_of(volume: str, manifest: Manifest, done: Applied) -> dict[str, Any]:
    """Return the JSON of a restore."""
    return {"volume": volume, "id": manifest.id, **dataclasses.asdict(done)}


def patiently(observer: Observer, volume: str, attempt: Callable[[], T]) -> T:
    """Repeat an attempt while the daemon's own update, or its undoing, is in the way."""
    is_told = False
    while True:
        try:
            return attempt()
        except Refused as refusal:
            if refusal.code not in ("VOLUME_BUSY", "IS_STANDBY"):
                raise
        if not is_told:
            observer.say(f"Waiting for another change of {volume}:  replctl status {volume}")
        is_told = True
        time.sleep(BUSY_PAUSE_S)
