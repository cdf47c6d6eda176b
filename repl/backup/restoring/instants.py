"""Keep a restore to one instant, and tell the operator where it is not."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from itertools import islice

from repl.backup.history import carried, choosing, lines
from repl.backup.restoring.volume_restore import VolumeRestore
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Step


def warnings_for_one(store: Store, backup: Manifest, text: str) -> list[str]:
    """Return what to know before restoring only the backup that `text` has named."""
    warnings = []
    if others := list(store.manifests_of(each.id for each in backup.others)):
        named = ", ".join(f"{each.volume} (backup {each.id})" for each in others)
        warnings.append(
            f"{backup.volume} was backed up at one instant with {named}. If one application uses "
            "these volumes, restore them all"
        )
    readable = {each.id for each in others}
    if lacking := [each.volume for each in backup.others if each.id not in readable]:
        warnings.append(f"the set of {backup.id} is incomplete: it lacks {', '.join(lacking)}")
    if not choosing.is_latest(text):
        return warnings
    own = _line_of(store, backup)
    warnings += _passed_over(store, backup, own)
    shared: dict[str, list[str]] = {}
    for member in (other for each in own for other in each.others):
        shared.setdefault(member.line, []).append(member.id)
    for ids in shared.values():
        if (other := next(store.manifests_of(ids), None)) is None:
            continue
        latest_id = _latest_id(store, other.volume)
        # Once both volumes are backed up alone again, they no longer belong together.
        is_related = latest_id in ids or not readable.isdisjoint(ids)
        if is_related and latest_id not in readable:
            warnings.append(f"{other.volume}@latest is not of the same instant as {backup.id}")
    return warnings


def _latest_id(store: Store, volume: str) -> str:
    with contextlib.suppress(NoSuchThing, Refused):
        return choosing.latest(store, volume).id
    return ""


def _line_of(store: Store, backup: Manifest) -> list[Manifest]:
    found = store.manifests(lambda _: None, backup.volume)
    return [each for each in found if each.line == backup.line]


def _passed_over(store: Store, backup: Manifest, line: list[Manifest]) -> list[str]:
    """Name the newest backup of a line, if only its incomplete set keeps it from being taken."""
    return [
        f"{each.volume} has the newer backup {each.id}, whose set is incomplete"
        for each in line[:1]
        if each.id > backup.id and lines.missing_set_members(store, each)
    ]


def implied_backup(
    store: Store, volume: VolumeRestore, volumes: Sequence[VolumeRestore]
) -> Manifest | None:
    """Return the backup that `restore --all` must give a volume to fit another one, if any.

    That other volume mounts it, or has a backup that the operator has named.
    """
    chosen = [(each, each.backup) for each in volumes if each.backup is not None]
    deciding = [it for _, it in chosen if volume.name in carried.mounted(it.settings)]
    deciding += [it for each, it in chosen if each.is_named]
    own_lines = {each.line for each in volume.candidates}
    for backup in deciding:
        for each in store.manifests_of(other.id for other in backup.others):
            if each.line in own_lines or (each.volume == volume.name and _may_be_of(each, volume)):
                return each
    return None


def fit_to_set(store: Store, volume: VolumeRestore, volumes: Sequence[VolumeRestore]) -> None:
    """Replace the latest backup of a deleted volume with its `implied_backup`, if it has one."""
    assert volume.backup is not None
    as_if_running = VolumeRestore(volume.name, candidates=[volume.backup])
    implied = implied_backup(store, as_if_running, volumes)
    if implied is not None and implied.id != volume.backup.id:
        volume.backup, volume.candidates = implied, as_if_running.candidates


def _may_be_of(backup: Manifest, volume: VolumeRestore) -> bool:
    """Return whether a backup of an earlier fork is no namesake's."""
    return any(each.volume_id == backup.volume_id or each.succeeds for each in volume.candidates)


def why_apart(volume: VolumeRestore, volumes: Sequence[VolumeRestore]) -> str:
    """Return why the volumes that one mounts are not known to be of its instant, or ""."""
    if volume.backup is None:
        return ""
    by_name = {each.name: each for each in volumes}
    for name in carried.mounted(volume.backup.settings):
        other = by_name.get(name)
        if other is None or other.backup is None or other.error is not None:
            return f"it mounts {name}, which is not restored"
        if other.is_salvaged:
            return f"it mounts {name}, which is only salvaged"
        if all(each.id != other.backup.id for each in volume.backup.others):
            return f"it mounts {name}, whose backup {other.backup.id} is of another instant"
        if other.was_in_service:
            return f"it mounts {name}, which has been in service since its restore"
    return ""


def steps_to_fit(
    store: Store, volume: VolumeRestore, volumes: Sequence[VolumeRestore]
) -> list[Step]:
    """Return the restores that bring a volume and those that it mounts to one set.

    That is the set of a backup which the operator has named, or else that of the volume's own.
    """
    mounted = carried.mounted(volume.backup.settings) if volume.backup else []
    group = [volume, *(each for each in volumes if each.name in mounted)]
    held = {each.name: each.backup for each in group if each.backup and each.error is None}
    if len(held) <= len(mounted) or any(it.is_salvaged or it.was_in_service for it in group):
        return []  # these restores alone would not make them fit
    for deciding in sorted(group, key=lambda each: not each.is_named):
        members = store.manifests_of(each.id for each in held[deciding.name].members)
        ids = {each.volume: each.id for each in members}
        if ids.keys() >= held.keys():
            return [
                Step(
                    f"take {name} to the instant of {deciding.name}",
                    f"replctl backup restore {store.backend.words} {ids[name]} --volume {name}",
                    where="its primary",
                    loses="its present data",
                )
                for name, backup in held.items()
                if backup.id != ids[name]
            ]
    return []


def warnings_for_all(store: Store, volumes: Sequence[VolumeRestore]) -> list[str]:
    """Return where `restore --all` takes a set apart, or leaves a newer backup out for its sake."""
    chosen = [(each, each.backup) for each in volumes if each.backup and each.error is None]
    ids = {backup.id for _, backup in chosen}
    warnings = []
    for volume, backup in chosen:
        warnings += [
            f"{volume.name} and {each.volume} are not restored to one instant: backup {backup.id} "
            f"was taken together with {each.id}"
            for each in backup.others
            if each.id not in ids
        ]
        if volume.is_named:
            continue
        with contextlib.suppress(ReplError):  # the restore has ended, and must be reported
            newer = (each.id for each in store.index(backup.volume) if each.id > backup.id)
            warnings += _passed_over(store, backup, list(islice(store.manifests_of(newer), 1)))
        warnings += [
            f"{volume.name} gets backup {backup.id} to fit its set, although {each.id} is newer"
            for each in volume.candidates
            if backup.members and each.id > backup.id
        ]
    return warnings
