"""A standby's life: it follows a source, is updated, is activated, and marks the store.

Each function runs on the volume's primary, and raises ReplError.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, Final

from repl.api import orders
from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import Activate, ActivationMarked, SnapshotDelete, SnapshotList
from repl.api.schema import ListedStandby, StandbyStatus, conform
from repl.api.standby import is_leftover, snapshot_name
from repl.backup.access import resolve
from repl.backup.history import choosing
from repl.backup.observer import Observer
from repl.backup.restoring.apply import Applied, Target
from repl.backup.restoring.onto_volume import (
    apply_onto,
    is_blank,
    patiently,
    reply_of,
    require_primary,
)
from repl.backup.restoring.passed_names import require_right_volume
from repl.backup.restoring.standby import (
    check_again,
    holding,
    is_successor,
    is_whole,
    make_room,
    mark_activation,
    next_backup,
    refusal_of_set,
    tidy,
)
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import POLL_PAUSE_S
from repl.messages.errors import Refused, ReplError

#: How long a command waits for the primary to record a change in the catalogue.
RECORD_TIMEOUT_S: Final = 10.0
_DOUBT: Final = (
    "it has lost that backup's snapshot or has damage, so its data may differ. Check it:  replctl "
    "verify {volume}"
)


def follow(
    client: Client,
    volume: str,
    where: dict[str, Any],
    observer: Observer,
    *,
    source: str,
    line: str,
    every_s: int,
    confirm: Callable[[str], None],
) -> tuple[Manifest, dict[str, Any]]:
    """Make a volume a standby of `source`. Return the backup that it holds, and the JSON.

    where: the arguments of `resolve`.
    confirm: takes what would be lost, and raises unless the operator accepts that.
    """
    access = resolve(client, **where)
    store, before = access.open(), require_primary(client, volume).get("standby")
    manifest, target = choosing.latest(store, source, line), Target.of(client, volume)
    if not line:
        require_right_volume(client, store, choosing.LATEST, manifest)
    if manifest.members:
        raise refusal_of_set(store, manifest, volume)
    deleted = _leftovers(target, manifest)
    if before is not None or deleted or not is_blank(target):
        loss = f"the backups of {source} replace the data of {volume}"
        if deleted:
            loss += f", and these snapshots are deleted: {', '.join(deleted)}"
        confirm(loss)
    after = standby_of(client, where, manifest, every_s)
    make_room(target, manifest)

    def attempt() -> tuple[StandbyStatus | None, bool, Applied]:
        # An update or an activation may have come in between, so `before` does not count here.
        held = require_primary(client, volume).get("standby")
        # The standby may hold data that no backup of the store has.
        keeps = held is None or not is_successor(manifest, held)
        done = apply_onto(store, manifest, target, observer, held, after, keeps_undo=keeps)
        return held, keeps, done

    held, keeps_undo, done = patiently(observer, volume, attempt)
    reply = reply_of(volume, manifest, done) | {"standby": after}
    if not keeps_undo:
        reply["undo"] = None
    elif held is None and not done.read_bytes:  # the volume was blank
        with contextlib.suppress(ReplError):
            client.run(SnapshotDelete(name=done.undo), volume)
            reply["undo"] = None
    warnings = _await_record(client, volume, after["line"])
    if store.location.startswith("s3://") and access.credentials_file is None:
        warnings.append("the daemon lacks this shell's S3 credentials. Give --credentials-file")
    if manifest.volume_id == client.run(SnapshotList(), volume)["volume_id"]:
        warnings.append(f"that backup is this volume's own. Another {source} must make the next")
    return manifest, reply | {"warnings": warnings}


def _leftovers(target: Target, backup: Manifest) -> list[str]:
    """Return the names of the snapshots that `follow` deletes."""
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    names = (each["name"] for each in listed if is_leftover(each))
    return [each for each in names if each != snapshot_name(backup.id)]


def standby_of(
    client: Client, where: dict[str, Any], backup: Manifest, every_s: int
) -> StandbyStatus:
    """Return the standby that holds a backup, and follows its fork in the store at `where`."""
    access = resolve(client, **where)
    # A named store is looked up at each update, so that a change of the configuration applies.
    key_file = access.key_file if where["key_file"] or not access.name else None
    credentials = access.credentials_file if where["credentials_file"] or not access.name else None
    followed = {
        "store": access.name or access.backend().location,
        "key_file": str(key_file or ""),
        "credentials_file": str(credentials or ""),
        "source": backup.volume,
        "every_s": every_s,
    }
    return holding(conform(StandbyStatus, followed), backup)


def listed_standby(client: Client, volume: str) -> ListedStandby | None:
    """Return what the catalogue has recorded of a standby; None for any other volume."""
    listed = orders.request(client, ClusterList())["volumes"]
    return next((each.get("standby") for each in listed if each["name"] == volume), None)


def _await_record(client: Client, volume: str, line: str | None) -> list[str]:
    """Wait until the catalogue says that a volume follows `line`, or with None that it does not.

    Return a warning if that is not confirmed. The primary then records it as soon as it can.
    """
    until_s = time.monotonic() + RECORD_TIMEOUT_S
    with contextlib.suppress(ReplError):
        if not client.volume_here(volume).get("entry_id"):
            return []
        while True:
            standby = listed_standby(client, volume)
            if (standby["line"] if standby else None) == line:
                return []
            if time.monotonic() > until_s:
                break
            time.sleep(POLL_PAUSE_S)
    effect = f"a restore after the loss of all replicas makes {volume} what it was before"
    return [f"the catalogue has not recorded this yet. Until it has, {effect}"]


def update(client: Client, volume: str, observer: Observer) -> dict[str, Any]:
    """Apply the newest backup to a standby, after any other change of it. Return the JSON."""
    return patiently(observer, volume, lambda: _update(client, volume, observer))


def _update(
    client: Client, volume: str, observer: Observer, *, always: bool = False
) -> dict[str, Any]:
    """Apply the newest backup. With `always`, also compare a standby that seems to hold it."""
    before, target = _standby(client, volume), Target.of(client, volume)
    store = _store_of(client, before)
    manifest, question = next_backup(store, before, volume)
    reply = {"volume": volume, "id": before["backup"], "read_bytes": 0, "written_bytes": 0}
    if manifest and (always or manifest.id != before["backup"] or not is_whole(target, before)):
        make_room(target, manifest)
        done = apply_onto(store, manifest, target, observer, before, holding(before, manifest))
        reply = reply_of(volume, manifest, done)
        del reply["undo"]
        check_again(target)
    if question is not None:
        raise question
    return reply


def activate(
    client: Client, volume: str, observer: Observer, *, as_is: bool
) -> tuple[bool, dict[str, Any]]:
    """Make a standby an ordinary volume. Unless `as_is`, it first applies the newest backup.

    Return whether the volume is known to hold its backup, and the JSON.
    """
    _standby(client, volume)
    try:
        if not as_is:
            patiently(observer, volume, lambda: _update(client, volume, observer, always=True))
    except ReplError as error:
        step = f"or use the backup that it holds:  replctl backup activate {volume} --as-is"
        error.advice += step
        raise

    target = Target.of(client, volume)

    def attempt() -> tuple[StandbyStatus, bool]:
        held = _standby(client, volume)
        is_sure = is_whole(target, held)
        client.run(Activate(), volume)
        return held, is_sure

    held, is_sure = patiently(observer, volume, attempt)
    tidy(target, None, [snapshot_name(held["backup"])])
    warnings = [] if is_sure else [_DOUBT.format(volume=volume)]
    warnings += _await_record(client, volume, None)
    try:
        if not as_is:  # otherwise the store may hang, and the daemon waits for it
            mark(client, volume)
    except ReplError as error:
        warnings.append(f"the store is not marked yet, and the daemon tries again: {error.why}")
    return is_sure, {
        "volume": volume,
        "id": held["backup"],
        "made_at_s": held["made_at_s"],
        "warnings": warnings,
    }


def mark(client: Client, volume: str, *, gives_up: bool = False) -> bool:
    """Store the mark of the volume's activation. Return whether that was still to do."""
    found = require_primary(client, volume)
    if not (followed := found.get("unmarked")):
        return False
    line, node = found["line"]["root"], found["export"]["primary"] or ""
    if not gives_up:
        mark_activation(_store_of(client, followed), followed, volume, node, line)
    client.run(ActivationMarked(root_line=line), volume)
    return True


def _standby(client: Client, volume: str) -> StandbyStatus:
    if not (found := require_primary(client, volume).get("standby")):
        why = "it is an ordinary volume"
        step = f"to make it one:  replctl backup follow STORE SOURCE {volume}"
        raise Refused(f"{volume} is not a standby.", why, step, code="NOT_STANDBY")
    return found


def _store_of(client: Client, standby: StandbyStatus) -> Store:
    return resolve(
        client, standby["store"], standby["key_file"], standby["credentials_file"]
    ).open()
