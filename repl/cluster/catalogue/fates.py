"""Which deletions, undeletions and renames the backup stores are to know of."""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue.entries import Catalogue, VolumeEntry
from repl.messages.fates import Fate


def fates_in(catalogue: Catalogue) -> list[Fate]:
    """Return the fate of each volume that is deleted or renamed, or has replaced a deleted one."""
    found = (fate_of(catalogue, each) for each in catalogue.volumes.values())
    return [each for each in found if each is not None]


def fate_of(catalogue: Catalogue, volume: VolumeEntry) -> Fate | None:
    """Return what a store is to know of this volume, or None if there is nothing."""
    was_never_created = volume.deletion is not None and volume.deletion.is_undo
    if was_never_created or not volume.volume_id:
        return None
    volume_id = f"{volume.volume_id:016x}"
    fate = Fate(volume.name, volume_id, volume.is_deleted, former_names=volume.former_names)
    origin = catalogue.volumes.get(volume.origin)
    if origin is not None and _replaces(volume, origin):
        return replace(fate, origin_id=f"{origin.volume_id:016x}", origin_name=origin.name)
    return fate if volume.is_deleted or volume.former_names else None


def _replaces(volume: VolumeEntry, origin: VolumeEntry) -> bool:
    """Return whether an undelete has cancelled the deletion of `origin`.

    It has not if it copied a former replica of a volume that was still running.
    """
    if not origin.is_deleted:
        return False
    deleted_at_s = origin.deletion.at_s if origin.deletion else 0
    # Two volumes never have one name at a time, so that case needs no clock.
    first_name = volume.former_names[0].name if volume.former_names else volume.name
    return first_name == origin.name or deleted_at_s <= volume.born_s
