"""Giving a stopped replica's files the new name of their volume.

The backing keeps its path. The metadata moves last, so its path tells whether the work is done.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.config.settings import NodeSettings
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import read_body
from repl.disk.replica.renaming import store_name
from repl.messages.errors import ReplError
from repl.node import arming_memory
from repl.node.supervisor.backups import memory
from repl.node.supervisor.services import leftovers
from repl.node.supervisor.wastebasket import files
from repl.system.files import exists


def rename_files(node: NodeSettings, former: str, volume: VolumeEntry) -> None:
    """Move the files that have the name `former`. Blocks, and raises OSError and ReplError.

    It is safe to repeat after a crash at any point.
    """
    state_dir = node.state_dir
    name = volume.name
    old_path = metafile.metadata_path(state_dir, former)
    new_path = metafile.metadata_path(state_dir, name)
    file = metafile.open_locked(old_path, former)
    if file is None:
        files.rename(old_path, new_path)  # a crash may have come before its sync
        return
    with contextlib.closing(file):
        stored_name, volume_id = _identity_in(file, former)
        # Metadata without an id is of a blank replica, or damaged. It displaces no other.
        is_own = volume_id == volume.volume_id or not (volume_id or exists(new_path))
        if not is_own:
            return
        _forget_armings(node, former, name)
        leftovers.follow_rename(Path(node.control).parent, former, name)
        if exists(new_path):  # a volume of the files has left it
            files.set_aside(state_dir, node.name, volume.settings, name)
        files.move_files(state_dir, node.name, volume.settings, former, name)
        files.rename(str(memory.path_of(state_dir, former)), str(memory.path_of(state_dir, name)))
        if stored_name:
            store_name(file, stored_name, name)
        files.rename(old_path, new_path)


def _identity_in(file: metafile.DiskMetadataFile, name: str) -> tuple[str, int]:
    """Return the volume's name and id in the metadata, or "" and 0 if that is damaged."""
    try:
        body = read_body(file, name)
    except ReplError:
        return "", 0
    return body.volume, body.facts.volume_id


def _forget_armings(node: NodeSettings, *names: str) -> None:
    """Delete the failover armings that wait for a restart.

    A worker withdraws only the one under its own name, so another could outlast a rename back.
    """
    for name in names:
        arming_memory.kept_path(os.path.dirname(node.control), name).unlink(missing_ok=True)
