"""The only code that erases a replica's files.

Each erasure needs a warrant: an operator's order for this very volume, or a proof that a healthy
volume has all that the replica has. A backing goes only if the metadata identifies it, or if an
order names a file that has none. A device is never overwritten.

All functions block, and raise OSError and ReplError.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from repl.cluster.catalogue.model.wastebasket import (
    DiscardCause,
    HealthProof,
    Kept,
    PurgeOrder,
    Warrant,
    Worth,
)
from repl.config.settings import VolumeSettings
from repl.core.model.retirement import is_dispensable, with_ancestor
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import digests_path
from repl.disk.replica.metadata.file import metadata_path
from repl.disk.replica.results_file import ResultsFile
from repl.disk.replica.snapshots import directories
from repl.disk.replica.stamp import BackingKind
from repl.disk.undo.file import folder_of as undo_folder_of
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.wastebasket import files
from repl.node.supervisor.wastebasket.files import Item
from repl.system.files import exists


def objection(item: Item, warrant: Warrant) -> str:
    """Return why the warrant does not cover a kept replica; "" if it does."""
    if isinstance(warrant, PurgeOrder):
        return "" if warrant.entry_id == item.kept.entry_id else "the request is for another volume"
    return _unproven(item, warrant)


def _unproven(item: Item, proof: HealthProof) -> str:
    record = item.record
    if record is None or item.kept.cause is DiscardCause.FOUND or item.kept.worth is Worth.MISSING:
        return "it is not known what it holds"
    if not proof.is_in_sync:
        return "the volume does not have two replicas in sync"
    if record.volume_id not in (0, proof.volume_id):
        return (
            "it is from before the volume was restored, and may hold writes that the volume lacks"
        )
    if not is_dispensable(record, with_ancestor(proof.generations, item.ancestry)):
        return "it may hold acknowledged writes that the volume lacks"
    return beyond_writes(item, proof)


def beyond_writes(item: Item, proof: HealthProof) -> str:
    """Return which snapshot or undo version of a kept replica a volume lacks; "" if none."""
    if item.snapshots is None:
        return "its snapshots cannot be read"
    if lacking := [each.name for each in item.snapshots if each.id not in proof.snapshots]:
        return f"it has the snapshot {lacking[0]}, which the volume lacks"
    if item.undo_versions:
        return f"it has the undo version {item.undo_versions[-1]}, which the volume lacks"
    return ""


def erase(state_dir: str, kept: Kept, warrant: Warrant) -> None:
    """Erase a kept replica. Raises Refused (REPLICA_KEPT) unless the warrant covers it now."""
    if why := objection(files.read_item(state_dir, kept), warrant):
        raise Refused(
            f"{kept.backing} is kept.", why, "replctl list --deleted", code="REPLICA_KEPT"
        )
    folder = files.folder_of(state_dir, kept.id)
    with contextlib.ExitStack() as locks:
        backing = _locked_backing(folder, kept, locks)
        files.rename(folder, folder + files.ERASING)
        if backing is not None:
            _unlink(backing)
    _erase_rest(state_dir, folder + files.ERASING, kept)


def _locked_backing(folder: str, kept: Kept, locks: contextlib.ExitStack) -> Backing | None:
    """Open a kept replica's file, and keep it locked until `locks` closes.

    Return None for a device, a missing file or another file. A scan then finds that other file.
    """
    if kept.is_device or not exists(kept.backing):
        return None
    if kept.cause is DiscardCause.FOUND:
        return locks.enter_context(contextlib.closing(Backing.open(kept.backing, kept.name)))
    try:
        opened = files.open_identified(folder, kept.name, kept.backing)
    except ReplError as error:
        if error.code in ("BACKING_FOREIGN", "BACKING_SIZE", "METADATA_CORRUPT"):
            return None
        raise
    return locks.enter_context(contextlib.closing(opened)).backing


def _unlink(backing: Backing) -> None:
    if backing.kind is BackingKind.FILE:
        os.unlink(os.path.realpath(backing.path))
        if os.path.islink(backing.path):
            os.unlink(backing.path)


def _erase_rest(state_dir: str, folder: str, kept: Kept) -> None:
    alias = files.alias_of(kept)
    with contextlib.suppress(ReplError):
        if (record := files.read_record(folder, kept.name)) is not None:
            Path(ResultsFile(state_dir, record.node_id).path).unlink(missing_ok=True)
    _erase_named(state_dir, alias, files.areas_of(state_dir, kept))
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(folder)


def _erase_named(state_dir: str, name: str, areas: list[str]) -> None:
    Path(digests_path(state_dir, name)).unlink(missing_ok=True)
    for folder in (*areas, undo_folder_of(state_dir, name)):
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(folder)
    Path(directories.path_of(state_dir, name)).unlink(missing_ok=True)


def resume(state_dir: str) -> None:
    """End the erasures that a crash has interrupted. A backing that is left needs a new warrant."""
    for folder in Path(files.root_of(state_dir)).glob(f"*{files.ERASING}"):
        if (kept := files.read_kept(str(folder))) is None:
            shutil.rmtree(folder)
        elif exists(kept.backing) and exists(metadata_path(str(folder), kept.name)):
            files.rename(str(folder), files.folder_of(state_dir, kept.id))
        else:
            _erase_rest(state_dir, str(folder), kept)


def erase_file_volume(state_dir: str, volume: VolumeSettings, node: str, volume_id: int) -> str:
    """Erase a stopped volume of the node's files, on an operator's order. Return a note.

    volume_id: that of the replica which ran under the name when the order came, or 0 if unknown.
    """
    name, path = volume.name, metadata_path(state_dir, volume.name)
    if not exists(path):
        return f"Nothing was deleted: {name} has no metadata that identifies {volume.backing}."
    try:
        opened = files.open_identified(state_dir, name, volume.backing)
    except ReplError as error:
        return f"Nothing was deleted: {error.what} {error.why}"
    with contextlib.closing(opened):
        if volume_id not in (0, opened.record.volume_id):
            return f"Nothing was deleted: {volume.backing} holds another volume."
        _unlink(opened.backing)
        _erase_named(state_dir, name, files.areas_named(state_dir, volume.snapshot_dir, name, node))
        os.unlink(path)
    Path(ResultsFile(state_dir, opened.record.node_id).path).unlink(missing_ok=True)
    if opened.backing.kind is BackingKind.FILE:
        return f"Deleted {volume.backing} and the metadata of {name}."
    return f"Deleted the metadata of {name}. The device {volume.backing} was not overwritten."
