"""Which volumes belong to one service. See docs/internals/groups.md.

A volume whose `start` list mounts other volumes is their leader, and together they are a group.
"""

from __future__ import annotations

from repl.cluster.catalogue import keys
from repl.cluster.catalogue.entries import Catalogue, VolumeEntry
from repl.config.services import other_mounts


def mounts_of(volume: VolumeEntry) -> dict[str, str]:
    """Return the mount point of each other volume that this one mounts, by name, in order."""
    if not any(isinstance(each, dict) and "volume" in each for each in keys.services_of(volume)):
        return {}  # most volumes end here, without the cost of parsing
    return other_mounts(keys.parsed(volume).start)


def leader_of(catalogue: Catalogue, name: str) -> VolumeEntry | None:
    """Return the volume that mounts the one with this name, if any."""
    return next((each for each in catalogue.live if name in mounts_of(each)), None)
