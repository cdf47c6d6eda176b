"""The rules of a rename: when a volume may get another name, and how a node follows.

One write of the entry is the whole rename. The volume keeps its id, its lineage and its backings.
Each node then stops its replica, gives the files the new name, and starts it again.
docs/internals/renaming.md gives the reasons.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

from repl.cluster.catalogue.model.entries import Catalogue, NodeState, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.cluster.catalogue.requests import group_requests, orders
from repl.cluster.catalogue.requests.answers import Answer, Answers, use_on
from repl.messages.errors import Refused, UsageError
from repl.messages.fates import FormerName
from repl.messages.steps import Advice, Step, Steps

#: The names that the CSI driver gives. Such a volume need not have a recorded claim.
_CSI_NAME: Final = re.compile(r"pvc-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|csi-[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class Rename:
    """The arguments of `rename`."""

    name: str
    new_name: str
    #: The volume's id, or 0 for the volume that has `name` now.
    entry_id: int = 0


# The request. These functions raise ReplError, with nothing changed.


def target(view: ClusterView, request: Rename) -> VolumeEntry:
    """Return the volume that a request means. After an earlier run, it has the new name already."""
    if request.name == request.new_name:
        why = "the new name is the same as the old one"
        raise UsageError(f"Cannot rename {request.name}.", why, "replctl rename --help")
    renamed = view.catalogue.named(request.new_name)
    if renamed is not None and renamed.previous_name == request.name:
        is_name_unused = view.catalogue.named(request.name) is None
        if request.entry_id == renamed.id or (not request.entry_id and is_name_unused):
            return renamed
    if not request.entry_id and view.catalogue.named(request.name) is None:
        for node in orders.in_files(view, request.name):
            why = f"it is defined in the files of {node}"
            advice = f"take it into the catalogue first:  replctl import {request.name}"
            raise Refused(f"Cannot rename {request.name}.", why, advice, code="NOT_IN_CATALOGUE")
    return orders.find(view, request.name, request.entry_id)


def renamed(
    view: ClusterView, volume: VolumeEntry, new_name: str, answers: Answers, now_s: int
) -> VolumeEntry:
    """Return the entry with the new name. `answers` are those of its replicas' nodes."""
    _require_unowned(volume)
    group_requests.require_unmounted(view, volume, f"Cannot rename {volume.name}.")
    _require_free(view, volume, new_name)
    _require_upgraded(view, volume)
    _require_settled(view, volume)
    for replica in volume.replicas:
        _require_answer(view, volume, replica.node, answers.get(replica.node))
    for node in volume.nodes:
        _require_unused(volume, node, answers[node])
    for replica in volume.replicas:
        _require_restartable(view, volume, replica, answers[replica.node])
    return _with_name(volume, new_name, now_s)


def _with_name(volume: VolumeEntry, new_name: str, now_s: int) -> VolumeEntry:
    until_s = {each.name: each.until_s for each in volume.former_names}
    until_s[volume.name] = max(now_s, volume.renamed_s + 1)
    former_names = tuple(FormerName(name, time_s) for name, time_s in until_s.items())
    return replace(volume, name=new_name, former_names=former_names)


def _refusal(volume: VolumeEntry, why: str, advice: Steps, code: str) -> Refused:
    return Refused(f"Cannot rename {volume.name}.", why, advice, code=code)


def _require_unowned(volume: VolumeEntry) -> None:
    """Refuse a volume that another system would no longer find."""
    name = volume.name
    if _CSI_NAME.fullmatch(name):
        why = "Kubernetes has created it, and knows it by that name"
        advice = f"copy a snapshot under the new name:  replctl create NEW --from {name}@SNAPSHOT"
    elif volume.pvc:
        why = f"Kubernetes knows it by that name, for the claim {volume.pvc.partition(',')[0]}"
        advice = f"only if its PersistentVolume is deleted:  replctl set {name} --claim ''"
    elif volume.owner:
        why = f"its owner knows it by that name, as {volume.owner}"
        advice = f"only if that owner no longer uses it:  replctl set {name} --owner ''"
    else:
        return
    raise _refusal(volume, why, advice, "VOLUME_OWNED")


def _require_free(view: ClusterView, volume: VolumeEntry, new_name: str) -> None:
    if view.catalogue.named(new_name) is not None or orders.in_files(view, new_name):
        why = f"the cluster has a volume named {new_name}"
        raise _refusal(volume, why, "choose another name", "VOLUME_EXISTS")
    orders.require_released(view, new_name, f"Cannot rename {volume.name}.")
    for node in volume.nodes:
        if node in view.reports and new_name in view.reports[node].replicas:
            why = f"{node} still has a replica of an earlier volume named {new_name}"
            advice = Advice("choose another name", Step("or see why", "replctl status", node=node))
            raise _refusal(volume, why, advice, "VOLUME_BUSY")


def _require_upgraded(view: ClusterView, volume: VolumeEntry) -> None:
    """Refuse unless every node can read the entry. One that cannot would keep the old name."""
    nodes = [n for n in sorted(view.catalogue.nodes) if view.state_of(n) is not NodeState.REMOVED]
    for node in view.lacking_renames(nodes):
        why = f"every node needs release 0.5, and {node} has not reported it"
        advice = f"upgrade {node}"
        if not view.is_up(node):
            advice += f" and start it; or if it is gone for good:  replctl node remove {node}"
        raise _refusal(volume, why, advice, "PEER_TOO_OLD")


def _require_settled(view: ClusterView, volume: VolumeEntry) -> None:
    """Refuse a volume on which an earlier request still works."""
    name = volume.name
    copies = orders.unfinished_copies(view, name)
    if volume.creation is not None or volume.revival is not None or volume.lacks_second:
        why = "it is being created, restored or undeleted"
    elif volume.move is not None or volume.relocation is not None:
        why = "one of its replicas is moving"
    elif volume.is_growing or volume.is_shrinking:
        why = "its number of replicas is changing"
    elif copies:
        why = f"it is being copied to {copies[0]}"
    else:
        return
    raise _refusal(volume, why, f"wait until that has ended:  replctl list {name}", "VOLUME_BUSY")


def _require_answer(
    view: ClusterView, volume: VolumeEntry, node: str, answer: Answer | None
) -> None:
    name = volume.name
    if answer is None or not view.is_up(node):
        why = f"{node} has a replica, and is down or does not answer"
        advice = f"bring back {node}; or rebuild that replica:  replctl move {name} --from {node}"
        raise _refusal(volume, why, advice, "NODE_UNREACHABLE")
    if answer.report is None or answer.report.name != name:
        why = f"{node} has not started it under that name"
        raise _refusal(volume, why, f"replctl list {name}", "VOLUME_BUSY")


def _require_unused(volume: VolumeEntry, node: str, answer: Answer | None) -> None:
    assert answer is not None and answer.report is not None
    name = volume.name
    if use := use_on(node, answer, name):
        why = f"{node}: {use.how}"
        advice = use.advice
    elif answer.unfinished:
        why = f"{node}: {answer.unfinished}"
        advice = "repeat the command when that has ended"
    else:
        return
    raise Refused(f"Cannot rename {name}: it is in use.", why, advice, code="VOLUME_IN_USE")


def _require_restartable(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, answer: Answer | None
) -> None:
    """Refuse unless the replica comes back from a restart as it is, and with its snapshots."""
    assert answer is not None and answer.report is not None
    name = volume.name
    node = replica.node
    if answer.report.is_stopped:
        advice: Steps = Step(command=f"replctl volume start {name}", node=node)
        raise _refusal(volume, f"it is stopped on {node}", advice, "VOLUME_STOPPED")
    if not _is_in_sync(volume, answer.report):
        why = f"{node} does not report its replicas in sync"
        raise _refusal(volume, why, f"replctl list {name}", "PEER_NOT_IN_SYNC")
    # Only the node's report tells which settings wait for the restart.
    report = view.report_of(name, replica)
    if report is None or report.name != name or report.counter < volume.counter:
        why = f"{node} has not taken its last change yet"
        raise _refusal(volume, why, "repeat the command", "VOLUME_BUSY")
    if "snapshot_dir" in report.pending and view.lacking_snapshot_moves([node]):
        why = f"its new snapshot_dir waits for a restart on {node}, which would drop its snapshots"
        advice = Advice(
            Step(f"upgrade {node}, whose release does not move the snapshots", node=node),
            "or change it back",
        )
        raise _refusal(volume, why, advice, "SNAPSHOTS_AT_STAKE")
    if report.trouble is not None and report.trouble.code == "SETTING_REFUSED":
        raise _refusal(volume, report.trouble.why, report.trouble.advice, report.trouble.code)


def _is_in_sync(volume: VolumeEntry, report: ReplicaReport) -> bool:
    if not volume.has_three:
        return report.is_in_sync
    if report.is_serving:  # only the primary knows of all three
        return set(report.three.in_sync) == set(volume.nodes)
    return report.is_in_sync or (report.three.is_follower and report.is_whole)


# A node's part.


def new_name_of(
    catalogue: Catalogue, held: VolumeEntry, node: str, taken: Collection[str]
) -> str | None:
    """Return the name that a node is to give a replica now, or None.

    held: the entry by which the replica has run. taken: the names that are in use on the node.
    """
    entry = catalogue.volumes.get(held.id)
    if entry is None or entry.is_deleted or entry.name == held.name or entry.name in taken:
        return None
    old = held.replica_on(node)
    new = entry.replica_on(node)
    # A retired replica goes into the wastebasket under the name that it has.
    return entry.name if old and new and old.id == new.id else None


def names_in_use(
    held: Collection[str], file_names: Mapping[str, str], configured: Collection[str]
) -> set[str]:
    """Return the names under which a node has a volume, or may still have files of one."""
    return {*held, *file_names.values(), *configured}
