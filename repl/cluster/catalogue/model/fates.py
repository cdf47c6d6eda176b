"""Which deletions, undeletions and renames the backup stores are to know of."""

from __future__ import annotations

from repl.cluster.catalogue.model import chronology
from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.messages.fates import Fate


def fates_in(catalogue: Catalogue) -> list[Fate]:
    """Return the fates of the volumes that are deleted or renamed, or replace a deleted one."""
    return [fate for each in catalogue.volumes.values() for fate in _fates_of(catalogue, each)]


def fate_of(catalogue: Catalogue, volume: VolumeEntry) -> Fate | None:
    """Return what a store is to know of this volume as it is now, or None if there is nothing."""
    return next(reversed(_fates_of(catalogue, volume)), None)


def _fates_of(catalogue: Catalogue, volume: VolumeEntry) -> list[Fate]:
    """Return a fate for each volume id that a volume has had, oldest first, or none at all.

    To a store, the restore of a lost volume is the deletion of one id, and an undelete as the next.
    """
    was_never_created = volume.deletion is not None and volume.deletion.is_undo
    if was_never_created or not volume.volume_id:
        return []
    origin_id = ""
    origin_name = ""
    origin = catalogue.volumes.get(volume.origin)
    if origin is not None and chronology.replaces(volume, origin):
        origin_id = f"{origin.volume_id:016x}"
        origin_name = origin.name
    if not (origin_id or volume.is_deleted or volume.former_names):
        return []
    fates = []
    former_ids = [each for each in volume.former_volume_ids if each not in (0, volume.volume_id)]
    for each in (*former_ids, volume.volume_id):
        volume_id = f"{each:016x}"
        is_deleted = volume.is_deleted or each != volume.volume_id
        fates.append(
            Fate(volume.name, volume_id, is_deleted, origin_id, origin_name, volume.former_names)
        )
        origin_id = volume_id
        origin_name = volume.name
    return fates
