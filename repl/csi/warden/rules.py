"""The warden's decisions. They do no I/O. See docs/internals/holder.md.

Nodes and volumes have the names that the storage cluster gives them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from repl.cluster.catalogue.placement.rebuilding import DOWN_SHARE_MAX
from repl.messages.fences import fence_of


@dataclass(frozen=True)
class Node:
    name: str
    #: By Kubernetes.
    is_ready: bool
    #: By the storage cluster.
    is_up: bool


@dataclass(frozen=True)
class ServedVolume:
    """A volume that has a primary."""

    id: str
    holder: str
    number: int
    is_paused: bool = False


@dataclass(frozen=True)
class Pod:
    """A pod that has not ended."""

    uid: str
    volumes: frozenset[str]
    #: Why the warden must leave it alone, or "".
    why_kept: str = ""
    #: kubelet has given it its volumes.
    has_started: bool = True
    is_terminating: bool = False


@dataclass(frozen=True)
class Scene:
    """One node, and what uses volumes on it. The pods were read first, and the node last."""

    node: Node
    pods: Sequence[Pod]
    #: The volumes that have a VolumeAttachment there.
    attached: frozenset[str]
    volumes: Mapping[str, ServedVolume]
    #: By volume: why its device there has failed for good.
    failed: Mapping[str, str]
    why_halted: str = ""
    #: The paths whose device is gone, with their volumes. kubelet names a pod's by its UID.
    failed_targets: Mapping[str, str] = field(default_factory=dict)

    def is_fenced(self, name: str) -> bool:
        return name in self.volumes and self.volumes[name].holder == fence_of(self.node.name)

    def is_lost(self, names: Collection[str]) -> bool:
        """Return whether the node is lost to these volumes. A `repld` may return after a fence."""
        node = self.node
        return not node.is_ready and (not node.is_up or any(map(self.is_fenced, names)))

    def why_waiting(self, names: Collection[str]) -> str:
        for name in sorted(names):
            if name not in self.volumes:
                return f"no node serves {name}"
            if self.volumes[name].is_paused:
                return f"the failover of {name} is paused"
        return self.why_halted

    def why_broken(self, pod: Pod) -> str:
        """Return why a device of the pod will never work again, or ""."""
        for name in sorted(pod.volumes) if pod.has_started else ():
            if self.is_fenced(name):
                return f"{self.node.name} is fenced off {name}"
            if name in self.failed:
                return f"its device of {name} has failed ({self.failed[name]})"
            for path, volume in self.failed_targets.items():
                if volume == name and pod.uid in path.split("/"):
                    return f"its device of {name} is gone"
        return ""


@dataclass
class NodePlan:
    """What to do about one node."""

    #: By volume: its id, and the number of the node's hold or 0.
    fences: dict[str, tuple[str, int]] = field(default_factory=dict)
    #: The pods to remove once they are fenced.
    moving: list[Pod] = field(default_factory=list)
    #: The pods that their own kubelet is to stop, and why.
    replaced: dict[Pod, str] = field(default_factory=dict)
    #: The pods that are in trouble and stay, and why.
    staying: dict[Pod, str] = field(default_factory=dict)


def why_halted(nodes: Collection[Node]) -> str:
    """Return why no pod may be touched, or "". One dead node is never many."""
    dead = sum(not (each.is_ready and each.is_up) for each in nodes)
    if dead > max(1, DOWN_SHARE_MAX * len(nodes)):
        return f"{dead} of {len(nodes)} nodes seem dead, so the network may be at fault"
    return ""


def plan(scene: Scene) -> NodePlan:
    """Choose the fences. No fence takes a volume from a pod that stays."""
    made = NodePlan()
    for pod in scene.pods:
        is_lost, why_broken = scene.is_lost(pod.volumes), scene.why_broken(pod)
        if not is_lost and (pod.is_terminating or not why_broken):
            continue
        if why := pod.why_kept or scene.why_waiting(pod.volumes):
            made.staying[pod] = why
        elif is_lost:
            made.moving.append(pod)
        else:
            made.replaced[pod] = why_broken
    while True:
        needed = _needed(scene, made.moving)
        if (tied := next((each for each in made.moving if each.volumes & needed), None)) is None:
            break
        made.moving.remove(tied)
        made.staying[tied] = f"it shares {min(tied.volumes & needed)} with a pod that stays"
    left = {n for n in scene.attached - needed if scene.is_lost([n]) or scene.is_fenced(n)}
    for name in sorted(left.union(*(each.volumes for each in made.moving))):
        if not scene.why_waiting([name]):
            volume = scene.volumes[name]
            made.fences[name] = volume.id, volume.number if volume.holder == scene.node.name else 0
    return made


def removals(scene: Scene, made: NodePlan, confirmed: set[str]) -> tuple[list[Pod], set[str]]:
    """Return the pods to remove, and the volumes whose attachments go after them.

    confirmed: the volumes of `made.fences` whose primaries have granted the fence.
    """
    pods = [each for each in made.moving if each.volumes <= confirmed]
    return pods, (confirmed & scene.attached) - _needed(scene, pods)


def _needed(scene: Scene, leaving: Collection[Pod]) -> set[str]:
    """Return the volumes of the other pods. A new pod behind a fence needs a new attachment."""
    return {
        name
        for pod in scene.pods
        for name in (() if pod in leaving else pod.volumes)
        if pod.has_started or not (scene.node.is_ready and scene.is_fenced(name))
    }


def drains(
    current: Sequence[tuple[str, set[str]]], cordoned: set[str], leaving: set[str]
) -> tuple[set[str], dict[str, str]]:
    """Return the nodes that are leaving now, and for each drain that waits, a volume as its cause.

    current: volumes, each with nodes of which one must stay.
    leaving: the nodes that were let go. Until it is uncordoned, each may stop at any moment.
    """
    leaving, waiting = leaving & cordoned, {}
    for node in sorted(cordoned):
        gone = leaving | {node}
        if needs := [name for name, nodes in current if node in nodes and nodes <= gone]:
            waiting[node] = min(needs)
        else:
            leaving = gone
    return leaving, waiting
