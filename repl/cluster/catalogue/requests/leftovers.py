"""The data that no drain moves: volumes in a node's files, snapshot directories, kept copies."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePosixPath

from repl.cluster.catalogue.model.entries import NodeState, Trouble
from repl.cluster.catalogue.model.reports import ClusterView, KeptReport, UsedPath
from repl.cluster.catalogue.model.wastebasket import Worth
from repl.messages.steps import Advice, Step, Steps


def on_node(view: ClusterView, node: str) -> Iterator[Trouble]:
    """Yield a trouble for each volume that has a replica on the node by its files."""
    for name in file_volumes(view, node):
        why = f"it has a replica of {name}, which is defined in its files and does not move"
        advice: Steps = Advice(f"replctl import {name}", "then repeat the command")
        if not view.is_up(node):
            advice = f"give {name} another peer in the files, or remove it:  replctl status {name}"
        elif view.state_of(node) is NodeState.REMOVED:  # an import ignores a removed node
            advice = f"replctl node resume {node} && replctl import {name}"
        yield Trouble("NOT_IN_CATALOGUE", why, advice, is_final=True)


def file_volumes(view: ClusterView, node: str) -> list[str]:
    """Return the volumes that the node's files define. If it is down, its peers also tell."""
    names = set()
    is_gone = view.state_of(node) is NodeState.REMOVED and not view.is_up(node)
    if node in view.reports and not is_gone:
        names = {each.name for each in view.reports[node].replicas.values() if not each.replica_id}
    if not view.is_up(node):
        for other in filter(view.is_up, view.reports):
            theirs = view.reports[other].replicas.values()
            names |= {each.name for each in theirs if not each.replica_id and each.peer == node}
    return sorted(names)


def on_disk(view: ClusterView, node: str, disk: str) -> Iterator[Trouble]:
    """Yield a trouble for each backing and each `snapshot_dir` that stays on a drained disk."""
    found = {
        (name, used.key): used.path
        for used in _used_paths(view, node)
        if _lies_on(view, node, disk, used)
        for name in used.volumes
    }
    in_files = view.reports[node].files
    for (name, key), path in sorted(found.items()):
        if key == "backing":
            why = f"{path} is the backing of {name}, which is defined in files and does not move"
            advice: Steps = Advice(f"replctl import {name}", "then repeat the command")
            yield Trouble("NOT_IN_CATALOGUE", why, advice, is_final=True)
        elif name in in_files:
            advice = Advice(
                Step(
                    "change `snapshot_dir` in the files, then", "replctl config reload", node=node
                ),
                _restart_advice(view, name, node),
            )
            yield _snapshots_stay(name, path, advice)
        elif _stays_on_node(view, name, node):
            advice = Advice(
                f"replctl move {name} --from {node}",
                "or give it another `snapshot_dir`",
                _restart_advice(view, name, node),
            )
            yield _snapshots_stay(name, path, advice)


def kept_notes(view: ClusterView, node: str, disk: str = "") -> list[str]:
    """Return a warning if the node, or its disk, has copies in the wastebasket that stay."""
    staying = [f"{each.kept.name} ({each.kept.id:016x})" for each in _staying(view, node, disk)]
    if not staying:
        return []
    place = f"{disk} on {node}" if disk else node
    return [
        f"Copies in the wastebasket stay on {place}, and may have data that no volume has: "
        f"{', '.join(staying)}. Before you give it up, see why they stay:  replctl list --deleted"
    ]


def awaits_check(view: ClusterView, node: str, disk: str = "") -> bool:
    """Return whether the node's next check may let one of those copies expire."""
    troubles = (each.trouble for each in _staying(view, node, disk))
    return view.is_up(node) and any(each and not each.is_final for each in troubles)


def _staying(view: ClusterView, node: str, disk: str) -> list[KeptReport]:
    reports = view.reports[node].wastebasket if node in view.reports else ()
    return [
        each
        for each in reports
        if each.trouble is not None and each.kept.worth is not Worth.MISSING
        if not disk or _lies_on(view, node, disk, UsedPath("backing", each.kept.backing, ()))
    ]


def _restart_advice(view: ClusterView, name: str, node: str) -> Advice:
    first = Step(f"upgrade {node}", node=node) if view.lacking_snapshot_moves([node]) else ""
    restart = f"replctl volume stop {name} && replctl volume start {name}"
    return Advice(first, Step("the snapshots then move with a restart", restart, node))


def _snapshots_stay(name: str, path: str, advice: Steps) -> Trouble:
    why = f"it keeps the snapshots of {name} in {path}, which is on that disk"
    return Trouble("NODE_LAGS", why, advice, is_final=True)


def _stays_on_node(view: ClusterView, name: str, node: str) -> bool:
    volume = view.catalogue.named(name)
    if volume is None or node not in volume.nodes:
        return False
    return volume.move is None or volume.move.leaving != node


def _used_paths(view: ClusterView, node: str) -> Iterator[UsedPath]:
    """Yield the paths that the node reports, and those in the settings of its volumes.

    A node up to release 0.4 reports none. And a setting may still wait for a restart.
    """
    report = view.reports[node]
    yield from report.paths
    settings = {each.name: each.settings for each in view.catalogue.live if node in each.nodes}
    for name, volume in report.files.items():
        settings[name] = volume.settings
        yield UsedPath("backing", volume.backing, (name,))
    for name, keys in settings.items():
        if folder := keys.get("snapshot_dir"):
            yield UsedPath("snapshot_dir", folder, (name,))


def _lies_on(view: ClusterView, node: str, disk: str, used: UsedPath) -> bool:
    """Return whether a path belongs to a disk: by its directory, or else by its filesystem."""
    folders = {disk, *(each.path for each in view.disks_of(node))}
    around = [each for each in folders if PurePosixPath(used.path).is_relative_to(each)]
    if around:
        return max(around, key=len) == disk
    report = view.disk_at(node, disk)
    return report is not None and used.filesystem == report.filesystem != 0
