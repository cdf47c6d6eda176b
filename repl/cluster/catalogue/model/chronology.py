"""The sequence of deletions and undeletes, which must not depend on the nodes' clocks.

The time in an entry is the writer's clock, but never earlier than an event that the writer knows
to precede it. Releases up to 0.5 write only their clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry


def deleted_s(volume: VolumeEntry) -> int:
    """Return when a volume was deleted; 0 if it was not, or if release 0.3 has deleted it."""
    return volume.deletion.at_s if volume.deletion else 0


def earliest_birth_s(catalogue: Catalogue, volume: VolumeEntry) -> int:
    """Return the earliest `born_s` of a new entry: an undelete follows its deletion."""
    origin = catalogue.volumes.get(volume.origin)
    return 0 if origin is None else deleted_s(origin)


def with_deletion_in_sequence(catalogue: Catalogue, volume: VolumeEntry) -> VolumeEntry:
    """Put a new tombstone after those of its name, and after the undeletes of its replicas."""
    known = catalogue.volumes.get(volume.id)
    if volume.deletion is None or (known is not None and known.is_deleted):
        return volume
    others = catalogue.volumes.values()
    earlier_s = [deleted_s(each) for each in others if each.name == volume.name]
    earlier_s += [each.born_s for each in others if each.origin == volume.id]
    at_s = max(volume.deletion.at_s, max(earlier_s, default=-1) + 1)
    return replace(volume, deletion=replace(volume.deletion, at_s=at_s))


def replaces(volume: VolumeEntry, origin: VolumeEntry) -> bool:
    """Return whether an undelete has cancelled the deletion of `origin`.

    It has not if it copied a former replica of a volume that was still running.
    """
    if not origin.is_deleted:
        return False
    first_name = volume.former_names[0].name if volume.former_names else volume.name
    return _was_free_only_after(origin, first_name) or deleted_s(origin) <= volume.born_s


def without_superseded(tombstones: Sequence[VolumeEntry]) -> list[VolumeEntry]:
    """Return those tombstones of one name that no other is certain to follow."""
    origins = {each.origin for each in tombstones}
    return [
        each
        for each in tombstones
        if not (each.id in origins and _was_free_only_after(each, each.name))
    ]


def _was_free_only_after(volume: VolumeEntry, name: str) -> bool:
    """Return whether a volume had this name all its life, so a later one got it only afterwards."""
    return volume.name == name and not volume.former_names
