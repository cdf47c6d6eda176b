"""What a request may do to a group of volumes. See docs/internals/groups.md.

Each function raises ReplError, with nothing changed. A request calls them within its
compare-and-swap, so the second of two racing requests sees the first one's entry.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import replace

from repl.cluster.catalogue.model import groups, keys
from repl.cluster.catalogue.model.entries import MountedVolume, NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests.answers import Answers
from repl.messages.errors import NoSuchThing, Refused
from repl.messages.settings import inline_toml
from repl.messages.steps import Step, Steps


def with_mounted(view: ClusterView, leader: VolumeEntry) -> VolumeEntry:
    """Return the entry with the id of each volume that its services mount."""
    leader = groups.without_unmounted(leader)
    known = {each.name for each in leader.mounted}
    names = [name for name in groups.mounts_of(leader) if name not in known]
    new = [MountedVolume(name, _mountable(view, leader, name).id) for name in names]
    return replace(leader, mounted=(*leader.mounted, *new))


def added(view: ClusterView, leader: VolumeEntry) -> list[VolumeEntry]:
    """Return the volumes that a planned entry mounts, and the present one does not."""
    known = {each.id for each in view.catalogue.current(leader).mounted}
    new = (view.catalogue.volumes.get(each.id) for each in leader.mounted if each.id not in known)
    return list(filter(None, new))


def require_unused(view: ClusterView, leader: VolumeEntry, answers: Mapping[int, Answers]) -> None:
    """Refuse a planned entry unless the primary of each added volume says that nothing uses it.

    answers: by the volumes' ids.
    """
    for other in added(view, leader):
        name = other.name
        found = answers.get(other.id, {})
        if not live.serving(found):
            why = "no primary answers for it, so it may be in use"
            raise _refusal(leader, name, why, f"replctl list {name}", "VOLUME_NOT_SERVED")
        for node, answer in found.items():
            if answer is None or answer.report is None:
                continue
            if answer.report.use.holder and not answer.report.is_serving:
                continue  # a replica that is behind shows a hold that has ended
            # A backup or a verify does not mind a mount.
            if use := live.use_on(node, replace(answer, activity=""), name):
                raise _refusal(leader, name, f"{node}: {use.how}", use.advice, "VOLUME_IN_USE")


def require_unmounted(view: ClusterView, volume: VolumeEntry, what: str) -> None:
    """Refuse a volume that another one mounts. `what` is the first sentence of the refusal."""
    for leader in groups.claimants(view.catalogue, volume.id):
        why = f"the services of {leader.name} mount {volume.name}"
        raise Refused(what, why, removal(leader, volume.name), code="VOLUME_IN_GROUP")


def require_no_second_user(view: ClusterView, old: VolumeEntry, new: VolumeEntry) -> None:
    """Refuse to give a mounted volume services of its own, or to another system."""
    if any(each not in keys.services_of(old) for each in keys.services_of(new)):
        require_unmounted(view, old, f"{old.name} cannot have services of its own.")
    if new.owner not in ("", old.owner) or new.pvc not in ("", old.pvc):
        require_unmounted(view, old, f"{old.name} cannot be given to a guest or a pod.")


def removal(leader: VolumeEntry, name: str) -> Step:
    """Return the step that takes a volume out of its group."""
    for service in keys.parsed(leader).start:
        if service.volume == name:
            command = shlex.join(["replctl", "set", leader.name, f"start-={service.name}"])
            return Step(f"only if the services no longer need {name}", command)
    return Step("wait until its changed services run", f"replctl list {leader.name}")


def way_back(leader: VolumeEntry) -> Steps:
    """Return the step that undoes a change of the services, unless that has run."""
    if leader.trial is None:
        return ""
    former = inline_toml(list(leader.trial.former))
    command = shlex.join(["replctl", "set", leader.name, f"start={former}"])
    loses = "any write that only the new list finds"
    return Step("or go back to the former list", command, loses=loses)


def _mountable(view: ClusterView, leader: VolumeEntry, name: str) -> VolumeEntry:
    _require_upgraded(view, leader, name)
    other = _named(view, leader, name)
    require_unmounted(view, other, f"{leader.name} cannot mount {name}.")
    if keys.services_of(other) or other.trial is not None:
        why = f"{name} has services of its own, and one volume must list all of a group's"
        advice = Step(f"move them to {leader.name}; to see them", f"replctl list {name}")
        raise _refusal(leader, name, why, advice, "VOLUME_IN_USE")
    if label := other.owner or other.pvc.partition(",")[0]:
        why = f"it belongs to a guest or a pod, as {label}"
        raise _refusal(leader, name, why, "check the name:  replctl list", "VOLUME_OWNED")
    if other.standby is not None:
        raise _refusal(leader, name, "it is a standby", f"replctl status {name}", "IS_STANDBY")
    if other.creation is not None or other.revival is not None:
        raise _refusal(leader, name, "it is being created", f"replctl list {name}", "VOLUME_BUSY")
    return other


def _named(view: ClusterView, leader: VolumeEntry, name: str) -> VolumeEntry:
    if (other := view.catalogue.named(name)) is not None:
        return other
    for node, report in sorted(view.reports.items()):
        if name in report.files:
            why = f"it is defined in the files of {node}"
            raise _refusal(leader, name, why, f"replctl import {name}", "NOT_IN_CATALOGUE")
    why = f"the cluster has no volume {name}"
    raise NoSuchThing(f"{leader.name} cannot mount {name}.", why, "replctl list")


def _require_upgraded(view: ClusterView, leader: VolumeEntry, name: str) -> None:
    """Refuse unless every node can read the entry. One that cannot would allow a deletion."""
    nodes = [n for n in sorted(view.catalogue.nodes) if view.state_of(n) is not NodeState.REMOVED]
    for node in view.lacking_groups(nodes):
        why = f"every node needs a release after 0.5, and {node} has not reported one"
        advice = f"upgrade {node}"
        if not view.is_up(node):
            advice += f" and start it; or if it is gone for good:  replctl node remove {node}"
        raise _refusal(leader, name, why, advice, "PEER_TOO_OLD")


def _refusal(leader: VolumeEntry, name: str, why: str, advice: Steps, code: str) -> Refused:
    return Refused(f"{leader.name} cannot mount {name}.", why, advice, code=code)
