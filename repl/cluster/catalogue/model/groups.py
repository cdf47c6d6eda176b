"""Which volumes belong to one service. See docs/internals/groups.md.

A volume whose `start` list mounts other volumes is their leader, and together they are a group.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import Catalogue, MountedVolume, VolumeEntry
from repl.config.services import may_have_moved_on, may_return, other_mounts

#: The code with which a primary reports a failed change of the services that it has not undone.
KEPT: Final = "SERVICES_KEPT"
#: By the id of a volume's entry: a fork of its data, as `repl.api.groups.fork_of` names it.
Forks = Mapping[int, str]


def mounts_of(volume: VolumeEntry) -> dict[str, str]:
    """Return the mount point of each other volume that this one mounts, by name, in order."""
    if not any(isinstance(each, dict) and "volume" in each for each in keys.services_of(volume)):
        return {}  # most volumes end here, without the cost of parsing
    return other_mounts(keys.parsed(volume).start)


def leader_of(catalogue: Catalogue, name: str) -> VolumeEntry | None:
    """Return the volume that mounts the one with this name, if any."""
    return next((each for each in catalogue.live if name in mounts_of(each)), None)


def claimants(catalogue: Catalogue, entry_id: int) -> list[VolumeEntry]:
    """Return the leaders that mount this very volume, or did before a change that has not run yet.

    There are two only if etcd has lost the first one's entry for a while.
    """
    return catalogue.leaders.get(entry_id, [])


def rightful_leader(catalogue: Catalogue, volume: VolumeEntry) -> VolumeEntry | None:
    """Return the leader of the volume's group, which may be the volume itself.

    If claims contradict each other, none counts.
    """
    if volume.mounted:
        return volume
    found = claimants(catalogue, volume.id)
    has_other_user = keys.services_of(volume) or volume.owner or volume.pvc
    return found[0] if len(found) == 1 and not has_other_user else None


def to_json(catalogue: Catalogue, volume: VolumeEntry) -> dict[str, object] | None:
    """Return `group` of a volume's status and listing."""
    if (leader := rightful_leader(catalogue, volume)) is None:
        return None
    mounted = [each.name for each in leader.mounted]
    return {"leader": leader.name, "leader_id": f"{leader.id:016x}", "mounted": mounted}


def is_final(leader: VolumeEntry) -> bool:
    """Return whether the last change of the services has not run yet, and stays even if it fails.

    The former volumes may lack a program's writes, and neither a node nor a fork can tell.
    """
    if leader.trial is None:
        return False
    former = keys.with_services(leader, leader.trial.former)
    is_kept = leader.rejection is not None
    return is_kept or not may_return(keys.parsed(former).start, keys.parsed(leader).start)


def may_become_final(leader: VolumeEntry) -> bool:
    """Return whether the last change of the services is final, or will be once it has begun."""
    if leader.trial is None:
        return False
    former = keys.parsed(keys.with_services(leader, leader.trial.former)).start
    new = keys.parsed(leader).start
    return is_final(leader) or may_have_moved_on(former, new, new)


def without_unmounted(leader: VolumeEntry) -> VolumeEntry:
    """Return the entry without its claims to the volumes that it no longer needs."""
    needed = set(mounts_of(leader))
    if leader.trial is not None:
        needed |= set(mounts_of(keys.with_services(leader, leader.trial.former)))
    mounted = tuple(each for each in leader.mounted if each.name in needed)
    return replace(leader, mounted=mounted, fork=leader.fork if mounted else "")


def forks_of(leader: VolumeEntry) -> Forks:
    """Return the forks on which the group's services may start, as far as they are recorded."""
    forks = {leader.id: leader.fork} | {each.id: each.fork for each in leader.mounted}
    return {entry_id: fork for entry_id, fork in forks.items() if fork}


def with_forks(leader: VolumeEntry, forks: Forks) -> VolumeEntry:
    """Return the entry with those of these forks that concern its group.

    Forks are accepted together. So if the leader's changes, a volume that is left out no longer
    passes: the operator has not checked it, because the list in effect did not mount it.
    """
    if not leader.mounted:
        return leader
    own = forks.get(leader.id, leader.fork)

    def fork_for(other: MountedVolume) -> str:
        is_left_out = other.fork and leader.fork not in ("", own)
        return forks.get(other.id, f"{other.fork}/unchecked" if is_left_out else other.fork)

    mounted = tuple(replace(each, fork=fork_for(each)) for each in leader.mounted)
    return replace(leader, mounted=mounted, fork=own)


def accepted_fork(catalogue: Catalogue, entry_id: int) -> str:
    """Return the recorded fork on which the services of a volume's group may start, or ""."""
    volume = catalogue.volumes.get(entry_id)
    leader = None if volume is None or volume.is_deleted else rightful_leader(catalogue, volume)
    return "" if leader is None else forks_of(leader).get(entry_id, "")
