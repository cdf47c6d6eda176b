"""Which deletions, undeletions and renames the backup stores are to know of."""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue import chronology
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
    if origin is not None and chronology.replaces(volume, origin):
        return replace(fate, origin_id=f"{origin.volume_id:016x}", origin_name=origin.name)
    return fate if volume.is_deleted or volume.former_names else None
