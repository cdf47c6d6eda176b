"""Finding the metadata of a volume that was renamed in the configuration.

A volume is known by its backing's identity, which its metadata records. The rename takes three
durable steps: the record gets the new name, the undo files and the digests move, and the file gets
the name. After the first, the old name opens no more. So no write goes past a whole undo version.
After a crash, the next open finds the file under its old name again and repeats the steps.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Final

from nbdserver.linux.shortage import lacks_resources
from repl.core.model.outbox import Commit
from repl.disk.replica.backing import Backing, stamp_of
from repl.disk.replica.block_identity import attachment_of
from repl.disk.replica.digests import digests_path
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import OPENING_COMMIT, Metadata, read_body
from repl.disk.replica.metadata.format import Body
from repl.disk.replica.snapshots import directories
from repl.disk.replica.stamp import BackingKind, Stamp, difference
from repl.disk.undo.file import folder_of
from repl.messages.errors import ReplError
from repl.system.files import exists, is_taken

#: Is in the name under which a removed volume's files lie, once another volume has its name.
#: No volume's name can have it.
ASIDE: Final = "~"


def take_metadata(state_dir: str, name: str, backing: Backing) -> str:
    """Give `name`, which has no metadata, the metadata that was made for this backing.

    Returns the former name, or "" unless exactly one file matches. Raises OSError and ReplError.
    """
    matches = _made_for(state_dir, backing.stamp(), backing.path)
    if len(matches) != 1:
        return ""
    ((former, body),) = matches.items()
    file = metafile.open_locked(metafile.metadata_path(state_dir, former), former)
    if file is None:
        return ""
    with contextlib.closing(file):
        store_name(file, body.volume, name)
        _move_undo_files(folder_of(state_dir, former), folder_of(state_dir, name))
        for path_of in (digests_path, directories.path_of):
            with contextlib.suppress(FileNotFoundError):
                _rename(path_of(state_dir, former), path_of(state_dir, name))
        _rename(file.path, metafile.metadata_path(state_dir, name))
    return former


def other_owner(state_dir: str, name: str, path: str) -> str:
    """Return the other name whose metadata was made for the backing that `name` is to use.

    Returns "" if there is none, or if the metadata of `name` was made for it too. Raises OSError.
    """
    matches = _made_for(state_dir, stamp_of(path), path) if exists(path) else {}
    return "" if name in matches else min(matches, default="")


def is_made_for(state_dir: str, name: str, path: str) -> bool:
    """Return whether the metadata of `name` was made for this backing. Raises OSError."""
    return exists(path) and name in _made_for(state_dir, stamp_of(path), path)


def volume_ids(state_dir: str, backings: Mapping[str, str]) -> tuple[int, ...]:
    """Return the ids of the volumes that have these names and backings. Raises OSError.

    A volume that has yet to take its metadata over counts too.
    """
    bodies = _bodies(state_dir)
    found = [bodies[name] for name in backings if name in bodies]
    for path in (path for name, path in backings.items() if name not in bodies):
        with contextlib.suppress(OSError):  # a new volume has no backing yet
            stamp = stamp_of(path)
            found += [body for body in bodies.values() if _is_made_for(body, stamp, path)]
    return tuple(sorted({body.facts.volume_id for body in found} - {0}))


def store_name(file: metafile.DiskMetadataFile, former: str, name: str) -> None:
    """Durably replace the volume's name inside locked metadata. Raises OSError and ReplError."""
    metadata = Metadata.load(file, former, file.path).metadata
    metadata.set_volume(name)
    metadata.carry_out(metadata.prepare(Commit(OPENING_COMMIT, metadata.record)))


def _made_for(state_dir: str, stamp: Stamp, path: str) -> dict[str, Body]:
    bodies = _bodies(state_dir)
    # A volume that has only got another backing goes on. Its id must not get a second name, because
    # its backups and its failover record go by the id.
    in_use = {body.facts.volume_id for name, body in bodies.items() if ASIDE not in name}
    return {
        name: body
        for name, body in bodies.items()
        if _is_made_for(body, stamp, path)
        and not (ASIDE in name and body.facts.volume_id in in_use)
    }


def _bodies(state_dir: str) -> dict[str, Body]:
    """Return what each readable metadata file holds, by the name that the file has."""
    bodies = {}
    for entry in os.listdir(metafile.volumes_dir(state_dir)):
        name, suffix = os.path.splitext(entry)
        if suffix == ".meta":
            path = os.path.join(metafile.volumes_dir(state_dir), entry)
            try:
                with contextlib.closing(metafile.open_for_reading(path)) as file:
                    bodies[name] = read_body(file, name)
            except (OSError, ReplError) as error:
                if lacks_resources(error):
                    raise
    return bodies


def _is_made_for(body: Body, found: Stamp, path: str) -> bool:
    """Return whether this is the recorded backing itself. A copy of it is another volume."""
    recorded = body.stamp
    if recorded.creating or difference(recorded, found):
        return False
    if found.kind is BackingKind.FILE:
        return recorded.inode == found.inode and (
            bool(found.tag) or recorded.device == found.device
        )
    return bool(found.serial) or body.samples.attachment == attachment_of(path) != ""


def _move_undo_files(old: str, new: str) -> None:
    if not exists(old):
        return
    if is_taken(new):
        # An earlier volume of the new name has left its versions.
        os.rename(new, metafile.retired_path(new))
    _rename(old, new)


def _rename(old: str, new: str) -> None:
    os.rename(old, new)
    metafile.sync_dir(os.path.dirname(new))
