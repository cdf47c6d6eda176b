"""When a volume may have three replicas, and the requests that change their number.

Each function raises ReplError, with nothing changed. `third_replica` carries a shrink out.
"""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.placement.placement import RandomId
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step, Steps


def require_upgraded(view: ClusterView, name: str) -> None:
    """Refuse three replicas unless the last report of every node shows a release that has them.

    An older node cannot read such an entry. It would not know the name, or the space that it takes.
    """
    nodes = [n for n in sorted(view.catalogue.nodes) if view.state_of(n) is not NodeState.REMOVED]
    for node in view.lacking_three_replicas(nodes):
        if view.is_up(node):
            state = f"{node} runs {view.reports[node].version or 'an older one'}"
            advice = f"upgrade {node}"
        else:
            state = f"{node} is down, and has not reported one"
            advice = (
                f"upgrade and start {node}; or if it is gone for good:  replctl node remove {node}"
            )
        why = f"every node needs a release with three replicas, and {state}"
        raise Refused(f"{name} cannot have three replicas yet.", why, advice, code="PEER_TOO_OLD")


def require_compatible(volume: VolumeEntry) -> None:
    """Refuse the settings that a volume with three replicas cannot have."""
    settings = keys.parsed(volume)
    if settings.export == "any":
        key = "export"
        shown = 'export = "any"'
        why = "a node forwards requests only to its peer, which may change with three replicas"
    elif settings.serve_after_outage_s:
        key = shown = "serve_after_outage_s"
        why = "a node would serve by itself, although the two others may be serving newer data"
    else:
        return
    what = f"{volume.name} cannot have both three replicas and {shown}."
    advice: Steps = (
        f"repeat the command with either  replicas=2  or, to remove that setting,  {key}="
    )
    if volume.is_shrinking:
        advice = Advice(
            Step("first", f"replctl set {volume.name} replicas=2"), "then repeat the command"
        )
    raise Refused(what, why, advice, code="SETTING_REFUSED")


def changed(view: ClusterView, volume: VolumeEntry, count: int, random_id: RandomId) -> VolumeEntry:
    """Return the entry that is to have this many replicas. Either request undoes the other."""
    if count == volume.wanted_replicas:
        return volume
    _require_idle(volume, count)
    if count == 2:
        return replace(volume, is_shrinking=True, is_growing=False)
    if volume.is_shrinking:
        if volume.move:  # the exclusion and the confirmation belong to that
            return replace(volume, is_shrinking=False)
        return replace(volume, is_shrinking=False, excluded="", expendable_snapshots=())
    return _with_third(view, volume, random_id)


def _require_idle(volume: VolumeEntry, count: int) -> None:
    name = volume.name
    what = f"Cannot give {name} {count} replicas now."
    if volume.creation is not None or volume.revival is not None:
        raise Refused(what, "it is being created", f"replctl list {name}", code="VOLUME_BUSY")
    running = volume.move or volume.relocation
    if running is not None and not volume.is_shrinking:
        why = f"it is moving from {running.leaving} to {running.newcomer.node}"
        raise Refused(what, why, f"wait, or:  replctl move {name} --cancel", code="VOLUME_BUSY")


def _with_third(view: ClusterView, volume: VolumeEntry, random_id: RandomId) -> VolumeEntry:
    require_compatible(volume)
    require_upgraded(view, volume.name)
    for node in placement.candidates_beside(view, volume, volume.nodes):
        third = placement.new_replica(view, volume, node, "", random_id)
        return replace(volume, replicas=(*volume.replicas, third), is_growing=True, setbacks=())
    raise placement.no_place_beside(view, volume, volume.nodes)
