"""The rule for how long `restore --all` may go on adding a backup's settings to a volume.

A setting that a volume lacks may not have been restored yet, or an operator may have removed it.
The entry's `settings_from` tells the two apart. It names the backup from the restore's beginning
until an operator changes the settings. An older release drops the field, which ends it too.
"""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue.model.entries import VolumeEntry


def after_set(old: VolumeEntry, new: VolumeEntry, backup_id: str) -> VolumeEntry:
    """Return the entry that a `set` writes. `backup_id` is "" unless a restore has given it."""
    if backup_id:
        return replace(new, settings_from=backup_id)
    if new == old or _only_adds_services(old, new):
        return new
    return replace(new, settings_from="")


def _only_adds_services(old: VolumeEntry, new: VolumeEntry) -> bool:
    """Return whether the change is what a restore advises for a service that it has left off."""
    before = old.settings.get("start", [])
    after = new.settings.get("start", [])
    if not (isinstance(before, list) and isinstance(after, list)) or after[: len(before)] != before:
        return False
    return _without_services(old) == _without_services(new)


def _without_services(volume: VolumeEntry) -> object:
    others = {key: value for key, value in volume.settings.items() if key != "start"}
    return others, volume.owner, volume.pvc, volume.wanted_replicas
