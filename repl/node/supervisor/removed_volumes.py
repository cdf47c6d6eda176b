"""What a removed volume leaves in the state directory. All functions block.

Its metadata stays, so that the volume continues with a short resync if it is added again. A marker
beside the metadata records the removal. Without the marker, a missing or foreign backing means an
unmounted or wrong disk, and keeps the volume closed. With it, the name is free for a new volume.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from repl.config.settings import VolumeSettings
from repl.core.model.snapshot_index import BACKUP
from repl.disk.delta.files import DiskFolder
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.open import ReplicaFiles, open_replica
from repl.disk.replica.renaming import is_made_for, other_owner
from repl.disk.replica.snapshots.records import read_index
from repl.messages.errors import ReplError
from repl.messages.settings import restart
from repl.node.supervisor.wastebasket import door, files
from repl.system.files import exists, is_taken

MARKER_VERSION: Final = 1
_NOT_ITS_BACKING: Final = (
    "BACKING_FOREIGN",
    "BACKING_UNKNOWN",
    "BACKING_SIZE",
    "METADATA_MISMATCH",
)


@dataclass(frozen=True, slots=True)
class StoredSnapshots:
    """The snapshots of a replica that is not open."""

    volume_id: int
    size_bytes: int
    #: The fields of each, oldest first.
    listed: list[dict[str, Any]]
    #: They take at least this much.
    used_bytes: int


def stored_snapshots(state_dir: str, node: str, volume: VolumeSettings) -> StoredSnapshots | None:
    """Return those that a volume would get with its backing. None if that is not known."""
    with contextlib.suppress(OSError, ReplError):
        name = other_owner(state_dir, volume.name, volume.backing) or volume.name
        record = files.read_record(state_dir, name)
        if record is None or not is_made_for(state_dir, name, volume.backing):
            return None
        areas = files.areas_named(state_dir, volume.snapshot_dir, name, node)
        for area in (each for each in areas if each.endswith(f"@{record.snapshots_id:016x}")):
            index = read_index(DiskFolder(area), record.snapshots_id)
            listed = [asdict(each) for each in index.snapshots if each.name and each.kind != BACKUP]
            # The metadata has the later length of the delta that takes the writes.
            live_length = record.snapshots_length if record.snapshots_serial == index.serial else 0
            used_bytes = sum(
                link.length if link.base else max(link.length, live_length)
                for link in index.links
                if link.snapshot_id
            )
            if listed:
                return StoredSnapshots(record.volume_id, record.size_bytes, listed, used_bytes)
        if record.volume_id:
            return StoredSnapshots(record.volume_id, record.size_bytes, [], 0)
    return None


def mark_removed(state_dir: str, volume: VolumeSettings) -> str:
    """Record the removal of a stopped volume. Return a note for the operator. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        _marker(state_dir, volume.name).write_bytes(_marker_text(state_dir, volume.name))
        return f"The data of {volume.name} stays in {volume.backing}."
    return ""


def delete_data(state_dir: str, volume: VolumeSettings, node: str, volume_id: int) -> str:
    """Delete a stopped volume's backing file, its snapshots and its state. Return a note.

    It deletes only a file that the metadata identifies as the volume's. Raises OSError.
    """
    mark_removed(state_dir, volume)
    note = door.erase_file_volume(state_dir, volume, node, volume_id)
    if not exists(metafile.metadata_path(state_dir, volume.name)):
        _marker(state_dir, volume.name).unlink(missing_ok=True)
    return note


def free_name(
    state_dir: str,
    volume: VolumeSettings,
    is_new: bool = False,
    configured: Iterable[VolumeSettings] = (),
    node: str = "",
) -> str:
    """Set a removed volume's files aside, unless `volume` or a `configured` one has its backing.

    is_new: an operator has declared the volume to be new, so no marker is needed.
    Returns a note for the operator. Raises OSError and ReplError.
    """
    name, note, marker = volume.name, "", _marker(state_dir, volume.name)
    try:
        expected = _marker_text(state_dir, name)
        is_marked = marker.read_bytes() == expected
    except FileNotFoundError:
        is_marked = False
    is_removed = is_marked or (is_new and exists(metafile.metadata_path(state_dir, name)))
    if is_removed and (successor := _successor(state_dir, name, configured)):
        note = (
            f"{successor} has the backing of the former {name}, whose metadata stays for it. "
            f"If {name} does not open, run this once {successor} has:  {restart(name)}"
        )
    elif is_removed and _is_another_volume(state_dir, volume):
        file = metafile.open_locked(metafile.metadata_path(state_dir, name), name)
        if file is not None:
            with contextlib.closing(file):
                is_of_files = is_marked or not volume.entry_id
                if is_of_files and not is_made_for(state_dir, name, volume.backing):
                    note = _set_aside(state_dir, volume, node)
                else:
                    note = f"The metadata of the former {name} is now {file.retire()}."
    with contextlib.suppress(FileNotFoundError):
        marker.unlink()
    return note


def _set_aside(state_dir: str, volume: VolumeSettings, node: str) -> str:
    alias = files.set_aside(state_dir, node, {"snapshot_dir": volume.snapshot_dir}, volume.name)
    return (
        f"The metadata of the former {volume.name} is now "
        f"{metafile.metadata_path(state_dir, alias)}. Its snapshots stay under that name too."
    )


def _successor(state_dir: str, name: str, configured: Iterable[VolumeSettings]) -> str:
    """Return the volume that has the backing of the metadata `name` under another name, or ""."""
    for each in configured:
        if each.entry_id:
            continue  # the catalogue renames its own files
        with contextlib.suppress(OSError):  # another volume's failed disk must not block this name
            if other_owner(state_dir, each.name, each.backing) == name:
                return each.name
    return ""


def _is_another_volume(state_dir: str, volume: VolumeSettings) -> bool:
    if not is_taken(volume.backing):
        return True
    try:
        _open(state_dir, volume).close()
    except ReplError as error:
        return error.code in _NOT_ITS_BACKING
    return False


def _open(state_dir: str, volume: VolumeSettings) -> ReplicaFiles:
    return open_replica(
        state_dir,
        volume.name,
        volume.size_bytes,
        volume.backing,
        volume.peers,
        lambda: secrets.randbits(63) or 1,
    )


def _marker(state_dir: str, name: str) -> Path:
    return Path(metafile.volumes_dir(state_dir), f"{name}.removed")


def _marker_text(state_dir: str, name: str) -> bytes:
    """Return a marker that is void once the metadata is written again, as by an older release."""
    modified_ns = os.stat(metafile.metadata_path(state_dir, name)).st_mtime_ns
    return json.dumps({"version": MARKER_VERSION, "metadata_modified_ns": modified_ns}).encode()
